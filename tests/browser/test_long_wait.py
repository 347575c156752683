"""On the timeline of the example on the manual's home page, a wait of days does not hide a step of seconds."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac import Celeriac
from support.apps import refund_jobs
from support.console import look, runs_of
from support.paths import APPS
from support.waiting import WAIT_S
from support.workers import Site

playwright = pytest.importorskip("playwright.sync_api", reason="needs Playwright; run `make test-console`")
expect = playwright.expect
expect.set_options(timeout=WAIT_S * 1000)

pytestmark = [pytest.mark.proof, pytest.mark.clean_store("the clock of its first worker is days behind")]

WAITED_S = 2 * 86400 + 3 * 3600


@pytest.fixture
def refunds(tmp_path) -> Iterator[Site]:
    url = f"sqlite:///{tmp_path}/celeriac.db"
    refund_jobs.app.conf.update(broker_url=url, result_backend=url)
    with closing(Site(tmp_path, APPS / "refund_jobs.py", url, client=refund_jobs.app)) as site:
        yield site


@pytest.fixture
def shop(refunds) -> Celeriac:
    return refunds.app


def test_steps_of_seconds_are_wide_beside_a_wait_of_days(refunds, shop, page):
    result = refund_jobs.refund.delay("acme", 7)
    first_worker = refunds.start_worker("-c", "1", "-n", "worker@web-1", environment={"CLOCK_OFFSET_S": f"{-WAITED_S}"})
    runs_of(shop, result.id)
    assert first_worker.stop() == 0

    refunds.start_worker("-c", "1", "-n", "worker@web-1")
    result.notify("approved", True)
    result.get(timeout=WAIT_S)

    page.set_viewport_size({"width": 1120, "height": 900})
    page.goto(f"#/task?id={result.id}")
    wait, pay, tell = (
        page.locator(".line", has=page.get_by_text(name, exact=True)) for name in ("approved", "pay", "tell")
    )
    expect(wait).to_contain_text("2d 3h")
    expect(tell.locator(".mark.crash")).to_have_count(1)
    expect(page.locator(".axis .shortened")).to_have_text("2d 3h")
    wait_bar, pay_bar, tell_bar = (each.locator(".span").bounding_box() for each in (wait, pay, tell))
    assert min(bar["width"] for bar in (wait_bar, pay_bar, tell_bar)) > 30
    assert wait_bar["x"] < pay_bar["x"] < tell_bar["x"]

    if folder := os.environ.get("SCREENSHOTS"):  # the picture of the home page
        page.locator("#page").screenshot(path=Path(folder, "refund-timeline.png"))
    look(page, "refund")
