"""An operator reads and changes limits."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from celeriac import Celeriac, Limit
from celeriac.testing import start_worker
from support.console import look
from support.waiting import WAIT_S

playwright = pytest.importorskip("playwright.sync_api", reason="needs Playwright; run `make test-console`")
expect = playwright.expect
expect.set_options(timeout=WAIT_S * 1000)

pytestmark = pytest.mark.proof


@pytest.fixture(scope="module")
def shop(tmp_path_factory) -> Iterator[Celeriac]:
    limits = [Limit("provider", rate="500/m", max_concurrency=20), Limit("per customer", rate="1/h", by="customer")]
    with Celeriac("shop", broker=f"sqlite:///{tmp_path_factory.mktemp('shop')}/celeriac.db") as app:
        app.task(name="summarize", limits=limits, shared=False)(lambda customer: customer)
        with start_worker(app, perform_ping_check=False):
            yield app


def test_raising_the_rate_of_a_customer_starts_its_waiting_tasks(shop, page):
    results = [shop.tasks["summarize"].delay(customer) for customer in ("acme", "acme", "globex")]
    page.goto("#/limits")
    row = page.get_by_role("row").filter(has_text="acme")
    expect(row).to_contain_text("Used up")
    row.get_by_role("button", name="Change").click()
    page.get_by_label("Rate, such as").fill("soon")
    page.locator("dialog").get_by_role("button", name="Change").click()
    expect(page.locator("dialog")).to_contain_text("is not a rate")
    page.get_by_label("Rate, such as").fill("600/m")
    page.locator("dialog").get_by_role("button", name="Change").click()
    assert results[1].get(WAIT_S) == "acme"
    expect(row).to_contain_text("600/m")
    look(page, "limits")
    row.get_by_role("button", name="Reset").click()
    expect(row).to_contain_text("1/h")


def test_a_task_is_paused_and_resumed_by_its_name(shop, page):
    page.goto("#/queues")
    page.get_by_role("button", name="Pause a task").click()
    page.get_by_label("Name of the task").fill("summarize")
    page.locator("dialog").get_by_role("button", name="Pause a task").click()
    row = page.get_by_role("row").filter(has_text="summarize")
    expect(row).to_be_visible()
    assert shop.operations.queues.paused_tasks() == ["summarize"]
    look(page, "paused-tasks")
    row.get_by_role("button", name="Resume").click()
    expect(row).to_have_count(0)
