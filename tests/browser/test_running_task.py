"""An operator finds out what a task is doing, and stops it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from celeriac import Celeriac
from support.paths import APPS
from support.waiting import WAIT_S
from support.workers import Worker

playwright = pytest.importorskip("playwright.sync_api", reason="needs Playwright; run `make test-console`")
expect = playwright.expect
expect.set_options(timeout=WAIT_S * 1000)

pytestmark = pytest.mark.proof


@pytest.fixture(scope="module")
def shop(tmp_path_factory) -> Iterator[Celeriac]:
    folder = tmp_path_factory.mktemp("watched")
    shutil.copy(APPS / "watched_jobs.py", folder)
    worker = Worker(folder, "-c", "1", "-n", "web@test", app="watched_jobs")
    try:
        worker.ready()
        with Celeriac("watched", broker=f"sqlite:///{folder}/celeriac.db", set_as_current=False) as client:
            yield client
    finally:
        worker.kill_all()


@pytest.mark.parametrize("width", [1280, 390])
def test_a_hanging_task_shows_its_log_and_its_stack_and_keeps_its_log_when_it_is_terminated(shop, page, width):
    page.set_viewport_size({"width": width, "height": 900})
    page.goto(f"#/task?id={shop.send_task('watched_jobs.export', ('globex',)).id}")
    expect(page.locator(".log")).to_contain_text("globex printed")
    for fact in ("Sent", "Started", "Duration so far", "web@test", "Process"):
        expect(page.locator(".facts")).to_contain_text(fact)
    expect(page.locator(".log")).to_contain_text("<b id=planted>called</b>")

    page.get_by_role("button", name="Show stack").click()
    expect(page.locator("pre.traceback")).to_contain_text("in wait_for_release")
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=Path(folder, f"running-{width}.png"), full_page=True)

    page.get_by_role("button", name="Terminate", exact=True).click()
    page.locator("dialog").get_by_role("button", name="Terminate").click()
    expect(page.locator(".toast")).to_have_text("The task was terminated.")
    expect(page.locator(".timeline .log")).to_contain_text("globex printed")
    expect(page.get_by_role("button", name="Refresh stack")).to_have_count(0)
