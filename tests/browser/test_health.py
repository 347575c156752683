"""An operator follows the warnings of the overview, at the width of a desktop and of a phone."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from datetime import datetime, timezone
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac._core.monitoring.worker_registry import WorkerRecord, WorkerRegistry
from celeriac.beat import catalog
from support.console import NODE, runs_of, shop_on
from support.waiting import WAIT_S

playwright = pytest.importorskip("playwright.sync_api", reason="needs Playwright; run `make test-console`")
expect = playwright.expect
expect.set_options(timeout=WAIT_S * 1000)

pytestmark = pytest.mark.proof

LONG_NAME = "company.shop.orders.background.tasks.send_order_confirmation"
OVERFLOWING = """() => [document.documentElement, ...document.querySelectorAll(".scroll, .card, .tabs, #sidebar")]
    .filter((each) => each.scrollWidth > each.clientWidth + 1).map((each) => each.innerText.slice(0, 80))"""


@pytest.fixture(scope="module")
def shop(tmp_path_factory) -> Iterator[Celeriac]:
    folder = tmp_path_factory.mktemp("shop")
    with shop_on(folder, f"sqlite:///{folder}/celeriac.db") as (app, _), pytest.MonkeyPatch.context() as patch:
        patch.setattr(catalog, "LATE_S", 0.0)
        app.schedules.add("send-the-monthly-invoices", "add", datetime(2020, 1, 1, tzinfo=timezone.utc), args=(1, 2))
        app.send_task(LONG_NAME, (1, 2), queue="exports-of-large-customers")
        app.send_task(LONG_NAME, (1, 2))
        for result in [app.send_task("fail", ("the card was declined",), shadow=LONG_NAME) for _ in range(10)]:
            runs_of(app, result.id)
        yield app


def picture(page, name: str) -> None:
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=Path(folder, f"health-{page.viewport_size['width']}-{name}.png"))


def press(within, label: str) -> None:
    within.get_by_role("button", name=label, exact=True).click()


@pytest.mark.parametrize("width", [1280, 390])
def test_the_warnings_lead_to_their_remedies(page, shop, width):
    WorkerRegistry(shop._celeriac.state_store.open("test")).write(
        WorkerRecord("batch@gone", ("celery",), time.time() - 600)
    )
    page.set_viewport_size({"width": width, "height": 900})
    page.goto("")
    warnings = page.locator(".warnings .notice")
    expect(warnings).to_contain_text(
        ["no worker consumes", "batch@gone (last seen 10m", "No scheduler", "overdue", "rising"]
    )
    picture(page, "overview")
    warnings.filter(has_text="batch@gone").get_by_role("link").click()
    expect(page.locator(".card", has_text="batch@gone")).to_contain_text("Lost")
    picture(page, "workers")
    press(page, "Dismiss")
    expect(page.locator(".card", has_text="batch@gone")).to_have_count(0)
    press(page.locator(".card", has_text=NODE), "Add queue")
    page.get_by_role("dialog").get_by_label("Queue").fill(f"mail{width}")
    press(page.get_by_role("dialog"), "Add queue")
    expect(page.locator(".chip", has_text=f"mail{width}")).to_be_visible()

    page.goto("#/schedules")
    expect(page.locator("tbody tr", has_text="invoices")).to_contain_text("Overdue")
    picture(page, "schedules")

    page.goto("#/tasks?task=add")
    press(page, "Send a task")
    page.get_by_label("Positional arguments").fill("[40")
    press(page.get_by_role("dialog"), "Send a task")
    expect(page.get_by_role("dialog")).to_contain_text("not valid JSON")
    picture(page, "send")
    page.get_by_label("Positional arguments").fill("[40, 2]")
    press(page.get_by_role("dialog"), "Send a task")
    page.get_by_role("link", name="Open the task").click()
    expect(page.locator(".values > div", has_text="Result").locator("pre")).to_have_text("42")


def test_nothing_scrolls_sideways_on_a_phone(page, shop, tmp_path):
    flow = (shop.signature("fail", ("no stock",)) | shop.signature(LONG_NAME)).delay()
    running = shop.send_task("hold", (str(tmp_path / "gate"),), shadow=LONG_NAME)
    runs_of(shop, flow.parent.id)
    page.set_viewport_size({"width": 390, "height": 1100})
    page.goto("")
    expect(page.locator("#sidebar nav a").first).to_be_attached()
    sections = page.locator("#sidebar nav a").evaluate_all("(links) => links.map((link) => link.hash)")
    failed = shop.history.search(state="FAILURE").runs[0].id
    for index, address in enumerate(
        [
            *sections,
            *(f"#/tasks?tab={tab}" for tab in ("waiting", "running", "failed")),
            "#/queue?queue=exports-of-large-customers",
            *(f"#/task?id={each}" for each in (failed, flow.id, running.id)),
        ]
    ):
        page.goto(address)
        page.reload()
        expect(page.locator("#page .card").first).to_be_visible()
        expect(page.locator(".loading")).to_have_count(0)
        with page.expect_response("**/api/**"):  # the further sources of the page, or its next refresh
            pass
        picture(page, f"page{index}")
        assert page.evaluate(OVERFLOWING) == [], address


def test_the_warning_about_a_late_call_links_to_that_call(page, shop):
    task = shop.task(name="reset_mail", queue="resets", start_within="1ms", shared=False)(lambda: None)
    waiting = task.delay()
    page.goto("")
    page.locator(".warnings .notice", has_text="Calls wait too long").get_by_role("link", name=waiting.id).click()
    expect(page).to_have_url(re.compile(f"#/task.id={waiting.id}"))
    shop.operations.queues.purge("resets")
