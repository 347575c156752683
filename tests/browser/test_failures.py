"""After a bad deploy, an operator finds the failures in the console and retries them."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac.operations.failed import actions as letter_actions
from support.console import confirm, runs_of
from support.deploy import await_failures, deployed, seed_failures
from support.waiting import WAIT_S
from support.workers import lines

expect = pytest.importorskip("playwright.sync_api", reason="needs Playwright; run `make test-console`").expect
expect.set_options(timeout=WAIT_S * 1000)

pytestmark = pytest.mark.proof


@pytest.fixture
def shop(tmp_path) -> Iterator[Celeriac]:
    with deployed(tmp_path, broker_url=f"sqlite:///{tmp_path}/celeriac.db") as app:
        yield app


def press(within, label: str) -> None:
    within.get_by_role("button", name=label, exact=True).click()


def check_widths(page, name: str) -> None:
    """Check that nothing is wider than the screen, on a phone and on a desktop."""
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 900})
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=Path(folder, f"{name}-{width}.png"))


def test_failures_are_found_from_the_chart_and_retried_by_search_selection_and_group(page, shop, tmp_path):
    charge, refund = shop.tasks["shop.charge"], shop.tasks["shop.refund"]
    tenants = ["umbrella"] * 3 + ["acme"] * 9 + ["locked"] * 2
    results = [
        charge.apply_async((order, tenant), link_error=None if order else refund.s())
        for order, tenant in enumerate(tenants)
    ]
    await_failures(shop, 14)
    failed_at = runs_of(shop, results[13].id)[0].ended_at
    dialog, groups = page.get_by_role("dialog"), page.locator(".failure-group")

    page.goto("#/overview?period=1h")
    bars = page.get_by_role("img", name="Failures").locator(".bar.bad[d^=M]")
    box = bars.bounding_box()
    page.mouse.click(box["x"] + box["width"] - 1, box["y"] + 1)
    expect(page.get_by_label("Time")).to_have_value("period")
    assert 0 <= failed_at - float(page.url.partition("since=")[2].partition("&")[0]) < 120
    expect(groups.first).to_be_visible()

    page.get_by_role("link", name="Clear").click()
    expect(groups.locator(".size")).to_have_text(["12", "2"])
    expect(groups.last).to_contain_text("PermissionError: the account of order")
    check_widths(page, "failures")

    (tmp_path / "fixed").touch()
    page.get_by_placeholder("Search words").fill("tenant=")
    page.keyboard.press("Enter")
    expect(page.get_by_text("tenant= has no value")).to_be_visible()
    page.get_by_placeholder("Search words").fill("KeyError tenant=umbrella")
    page.keyboard.press("Enter")
    expect(groups.locator(".size")).to_have_text(["3"])
    press(page, "Retry all that match")
    expect(dialog).to_contain_text("Retries 3 tasks")
    expect(dialog.locator("tbody tr", has_text="Error callbacks have already run")).to_have_count(1)
    check_widths(page, "failures-preview")
    confirm(page, "Retry")
    expect(page.get_by_text("No tasks match")).to_be_visible()

    page.goto(f"#/task?id={results[3].id}")
    press(page, "Retry")
    expect(page.locator(".heading .badge")).to_have_text("Succeeded")
    page.goto("#/tasks?tab=failed&search=order%3D4")
    expect(page.locator("tbody tr")).to_have_count(1)
    check_widths(page, "failed-runs")
    page.get_by_label("Select all").check()
    press(page, "Retry 1 selected")
    confirm(page, "Retry")
    await_failures(shop, 9)

    page.goto("#/tasks?tab=failed")
    expect(page.locator("tbody tr")).to_have_count(9)
    for order in (5, 6):
        page.locator("tbody tr", has_text=f"order={order}, tenant='acme'").get_by_role("checkbox").check()
    press(page, "Retry 2 selected")
    confirm(page, "Retry")
    expect(groups.locator(".size")).to_have_text(["5", "2"])
    press(groups.first, "Retry")
    expect(dialog).to_contain_text("Retries 5 tasks")
    expect(dialog.locator("dd")).to_have_text(["Failed", "All queues", re.compile(r"\w: KeyError$")])
    confirm(page, "Retry")
    await_failures(shop, 2)
    assert [result.get(WAIT_S) for result in results[:12]] == list(range(12))
    assert Counter(lines(tmp_path / "runs")) == {str(order): 2 for order in range(12)}

    press(page, "Delete all")
    expect(dialog).to_contain_text("Deletes 2 tasks")
    confirm(page, "Delete")
    expect(page.get_by_text("No tasks", exact=True)).to_be_visible()


def test_a_retry_shows_its_progress_and_is_stopped_and_repeated(page, shop, monkeypatch):
    monkeypatch.setattr(letter_actions, "PAGE_SIZE", 10)
    shop.operations.queues.pause("celery")
    seed_failures(shop, range(50))
    dialog = page.get_by_role("dialog")
    page.goto("#/tasks?tab=failed")
    press(page, "Retry all")
    expect(dialog).to_contain_text("Retries 50 tasks")
    held = []

    def hold_the_second(route) -> None:
        held.append(route)
        if len(held) != 2:
            route.continue_()

    page.route("**/api/failures/retry", hold_the_second)
    confirm(page, "Retry")
    expect(dialog).to_contain_text("10 of 50")
    check_widths(page, "failures-progress")
    press(dialog, "Stop")
    held[1].continue_()
    expect(page.get_by_text("Stopped after 20 of 50 tasks.")).to_be_visible()
    press(page, "Retry all")
    expect(dialog).to_contain_text("Retries 30 tasks")
    confirm(page, "Retry")
    expect(page.get_by_text("Retried 30 tasks.")).to_be_visible()
    assert shop.operations.queues.get("celery").blocked == 50
