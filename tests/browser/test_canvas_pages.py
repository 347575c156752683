"""The pages of canvases say what has happened to them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from celeriac import Celeriac, chord, durable
from celeriac.testing.worker import start_worker
from support.console import look
from support.waiting import WAIT_S

expect = pytest.importorskip("playwright.sync_api", reason="needs Playwright; run `make test-console`").expect
expect.set_options(timeout=WAIT_S * 1000)

pytestmark = pytest.mark.proof


@pytest.fixture
def shop(tmp_path) -> Iterator[Celeriac]:
    with Celeriac("shop", broker=f"sqlite:///{tmp_path}/celeriac.db", set_as_current=False) as app:

        @app.task(name="prepare", shared=False)
        def prepare(tenant):
            if tenant == "broken":
                raise ValueError("no address")

        @app.task(name="order", shared=False, durable=True)
        def order(tenant):
            with durable.undo("charge", app.signature("refund", immutable=True)):
                durable.step("charge", str)
                raise ValueError("out of stock")

        @app.task(name="launch", shared=False, bind=True)
        def launch(self, tenants):
            return self.replace(chord(map(prepare.si, tenants), app.signature("finish")))

        for name in ("refund", "finish"):
            app.task(name=name, shared=False)(lambda *_: None)
        yield app


def test_a_replacement_is_drawn_in_its_order_and_counts_only_the_task_that_has_failed(page, shop):
    with start_worker(shop, perform_ping_check=False):
        finished = shop.tasks["launch"].delay(["acme", "globex"])
        page.goto(f"#/task?id={finished.id}")
        expect(page.locator(".timeline .what b")).to_have_text(["Attempt 1", "finish"])
        expect(page.locator(".node .name")).to_have_text(["prepare", "prepare", "finish"])
        member, _, body = (node.bounding_box() for node in page.locator(".node").all())
        assert member["x"] + member["width"] < body["x"]
        look(page, "replaced")

        failed = shop.tasks["launch"].delay(["acme", "broken"])
        page.goto(f"#/task?id={failed.id}")
        for text in ("1 succeeded", "1 failed", "1 not run"):
            expect(page.locator(".legend .key", has_text=text)).to_be_visible()
        look(page, "failed-replacement")


def test_a_failed_order_that_is_cancelled_shows_its_refund_and_no_retry(page, shop):
    result = (shop.tasks["prepare"].si("acme") | shop.tasks["order"].si("acme")).delay()
    row = page.locator("tbody tr", has_text=result.id)
    with start_worker(shop, perform_ping_check=False):
        page.goto("#/workflows?state=failed&search=tenant%3Dacme")
        expect(row).to_contain_text("Owes the undo of")

    shop.operations.workflows.cancelling(result.id).run()
    page.get_by_role("link", name="Cancelled 1").click()
    expect(row).to_contain_text("Cancelled, and about to end")
    expect(row).to_contain_text("Owes the undo of")
    look(page, "cancellation-due")

    with start_worker(shop, perform_ping_check=False):
        expect(row).to_contain_text("Has undone")
        row.get_by_role("link", name="prepare").click()
        expect(page.locator(".mark-key")).to_have_text(["Failed"])
