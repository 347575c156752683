"""The page of a workflow offers what its row offers, also after its kept failure is gone."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac import Celeriac
from support.apps.order_jobs import make_app, recorded
from support.console import confirm
from support.deploy import url_of
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site

expect = pytest.importorskip("playwright.sync_api", reason="needs Playwright; run `make test-console`").expect
expect.set_options(timeout=WAIT_S * 1000)

pytestmark = pytest.mark.proof


@pytest.fixture
def orders(request, tmp_path) -> Iterator[Site]:
    url = url_of(request, "sqlite", tmp_path)
    with closing(Site(tmp_path, APPS / "order_jobs.py", url, client=make_app(broker=url, backend=url))) as site:
        yield site


@pytest.fixture
def shop(orders) -> Celeriac:
    return orders.app


def test_a_charged_order_whose_failure_was_deleted_is_retried_on_its_page(orders, shop, page):
    broken = orders.folder / "broken"
    broken.touch()
    orders.start_worker("-c", "1")
    order = shop.tasks["shop.deliver"].delay("acme", 1)
    eventually(lambda: shop.operations.timelines.read(order.id).kept_ids, WAIT_S)
    buttons = page.locator(".heading button")

    page.goto(f"#/task?id={order.id}")
    page.get_by_text("More").click()
    page.get_by_role("button", name="Delete").click()
    confirm(page, "Delete")
    eventually(lambda: not shop.operations.timelines.read(order.id).kept_ids, WAIT_S)

    page.goto("#/workflows")
    expect(page.locator("tbody button")).to_have_text(["Retry", "Cancel"])
    page.locator("tbody a.name").click()
    expect(buttons).to_have_text(["Retry", "Cancel", "Send event"])
    expect(page.locator(".advice")).to_contain_text("The steps and tasks that have succeeded are not repeated.")

    broken.unlink()
    buttons.first.click()
    eventually(lambda: order.state == "SUCCESS", WAIT_S)
    assert recorded(orders.folder, "charge") == recorded(orders.folder, "mail") == [("acme", 1)]
    assert recorded(orders.folder, "refund") == []
