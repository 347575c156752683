"""Blocks in tasks that fail, are killed or are retried, and undos that fail."""

import itertools
from contextlib import suppress

import pytest

from celeriac import durable
from celeriac.adapters.sqlite.kv import SqliteKv
from celeriac.exceptions import BackendUnavailable, Ignore, JournalMismatch, Reject
from support.undoing import KINDS, ORDER_ID, WORKER_KINDS, Declined, Orders

pytestmark = pytest.mark.slow

BOOKED = "charge, hotel, car"


@pytest.fixture(params=WORKER_KINDS)
def orders(request, app, sandbox):
    return Orders(app, sandbox, request.param)


@pytest.fixture
def trip(orders):
    async def trip():
        with orders.undo("charge"):
            await orders.step("charge")
            with orders.undo("hotel"):
                await orders.step("hotel")
                with orders.undo("car"):
                    await orders.step("car")
                    await orders.wait()
        await orders.step("mail")

    return trip


class TestAFailedTask:
    @pytest.mark.parametrize("orders", KINDS, indirect=True)
    def test_it_undoes_nothing(self, orders, trip):
        orders.during("car", Declined())
        orders.start(trip)
        orders.sandbox.advance(3600)
        assert orders.outcome == ("FAILURE", BOOKED)

    def test_its_retry_goes_on_in_the_block(self, orders, trip):
        orders.during("hotel", Declined())
        orders.start(trip)
        orders.retry()
        orders.approve()
        assert orders.outcome == ("SUCCESS", "charge, hotel, hotel, car, mail")

    @pytest.mark.parametrize(
        "cause",
        ["step", "call", "body", "timeout", "annotation", "encoding", "name", "duration", "chain", "fallback"],
    )
    def test_its_cancellation_undoes_it_without_a_replay_whatever_it_has_failed_of(self, orders, cause):
        def label() -> str:
            return None

        step = durable.astep if orders.is_async else durable.step

        async def fail():
            if cause == "body":
                raise LookupError("out of stock")
            if cause in ("annotation", "encoding"):
                value = step("label", label if cause == "annotation" else object)
                await value if orders.is_async else None
            if cause == "fallback":
                try:
                    await orders.step("ship")
                except Declined:
                    await orders.step("alert", "ship")
            await {
                "step": lambda: orders.step("ship"),
                "call": lambda: orders.call("ship"),
                "timeout": lambda: orders.wait(timeout=0),
                "name": lambda: orders.step(""),
                "duration": lambda: orders.sleep(seconds=float("inf")),
                "chain": lambda: orders.call("ship", orders.effect.s("a") | orders.effect.s()),
            }[cause]()

        async def order():
            with orders.undo("charge"):
                await orders.step("charge")
                await fail()

        orders.during("ship", Declined(), times=2)
        orders.start(order)
        state, ledger = orders.outcome
        runs = orders.runs
        assert (state, "-" in ledger) == ("FAILURE", False)

        orders.cancel()
        orders.cancel()
        assert (orders.outcome, orders.runs) == (("REVOKED", f"{ledger}, -charge"), runs)
        assert not orders.app.operations.failures.retry(ORDER_ID).count

    def test_a_block_in_the_handler_of_a_fallback_is_undone_too(self, orders):
        async def order():
            try:
                await orders.step("card")
            except Declined:
                with orders.undo("wallet"):
                    await orders.step("wallet")
                    await orders.step("mail")

        orders.during("card", Declined())
        orders.during("mail", ConnectionError())
        orders.start(order)
        orders.cancel()
        assert orders.outcome == ("REVOKED", "card, wallet, mail, -wallet")

    def test_it_can_be_cancelled_long_after_its_result_has_expired(self, orders, trip):
        orders.during("car", Declined())
        orders.start(trip)
        orders.sandbox.advance("29 days")
        orders.cancel()
        assert orders.outcome == ("REVOKED", f"{BOOKED}, -car, -hotel, -charge")

    def test_a_block_that_it_had_left_is_not_undone(self, orders, trip):
        orders.during("mail", Declined())
        orders.start(trip)
        orders.approve()
        orders.cancel()
        assert orders.outcome == ("REVOKED", f"{BOOKED}, mail")

    def test_a_second_call_with_its_id_neither_resumes_nor_undoes_it(self, orders, trip):
        task = orders.task(trip)
        orders.during("car", Declined())
        orders.start(task)
        orders.start(task)
        assert orders.outcome == ("FAILURE", BOOKED)

        orders.cancel()
        assert orders.outcome == ("REVOKED", f"{BOOKED}, -car, -hotel, -charge")

    @pytest.mark.parametrize("is_wrapped", [False, True])
    @pytest.mark.parametrize(("has_alert", "final_key"), [(False, ""), (True, "ship")])
    def test_its_journal_names_an_error_that_a_retry_would_raise_again(self, orders, is_wrapped, has_alert, final_key):
        async def order():
            try:
                await orders.step("ship")
            except Declined as error:
                if has_alert:
                    await orders.step("alert")
                if is_wrapped:
                    raise LookupError from error
                raise

        orders.during("ship", Declined())
        orders.start(order)
        assert orders.journal.failure.final_key == final_key


class TestARunThatTheNodeHasEnded:
    @pytest.fixture(params=["time limit", "crashes"])
    def cut_off(self, request, orders):
        """Start a body, and let the node fail it in the step ``charge``. Return the attempts at that step."""

        def start(body, then=None):
            is_limit = request.param == "time limit"
            stop = orders.take(200) if is_limit else orders.sandbox.kill
            orders.during("charge", *[then] * bool(then), stop, times=1 if is_limit else 100)
            orders.start(orders.task(body, time_limit=100))
            orders.sandbox.advance(600)
            return ", ".join(["charge"] * orders.ledger.count("charge"))

        return start

    def test_the_step_is_undone_and_not_repeated(self, orders, trip, cut_off):
        charges = cut_off(trip)
        assert orders.outcome == ("FAILURE", charges)
        runs = orders.runs

        orders.cancel()
        assert (orders.outcome, orders.runs) == (("REVOKED", f"{charges}, -charge"), runs + 1)

    def test_a_cancellation_that_came_before_the_end_is_not_lost(self, orders, trip, cut_off):
        charges = cut_off(trip, then=orders.revoke)
        assert orders.outcome == ("REVOKED", f"{charges}, -charge")

    def test_the_last_replay_enters_a_block_that_follows_its_step(self, orders, cut_off):
        async def order():
            await orders.step("book")
            with orders.undo("book"):
                if not orders.journal.revocation:
                    orders.work("charge")
                await orders.wait()

        charges = cut_off(order)
        assert orders.outcome == ("FAILURE", f"book, {charges}")
        orders.cancel()
        assert orders.outcome == ("REVOKED", f"book, {charges}, -book")

    def test_the_last_replay_leaves_a_block_whose_steps_have_ended(self, orders, cut_off):
        async def order():
            with orders.undo("book"):
                await orders.step("book")
                if not orders.journal.revocation:
                    orders.work("charge")
            await orders.wait()

        charges = cut_off(order)
        orders.cancel()
        assert orders.outcome == ("REVOKED", f"book, {charges}")

    @pytest.mark.parametrize("orders", ["function"], indirect=True)
    def test_a_function_has_left_its_block_although_it_crashes_after_that_in_every_replay(self, orders):
        async def order():
            with orders.undo("charge"):
                await orders.step("charge")
            orders.sandbox.kill()

        orders.start(order)
        orders.revoke()
        orders.sandbox.advance(3600)
        assert orders.outcome == ("REVOKED", "charge")

    def test_a_body_that_crashes_in_every_replay_is_undone_all_the_same(self, orders):
        async def order():
            with orders.undo("charge"):
                await orders.step("charge")
                orders.sandbox.kill()

        orders.start(order)
        orders.sandbox.advance(600)
        assert orders.outcome == ("FAILURE", "charge")
        orders.revoke()
        orders.sandbox.advance(3600)
        assert orders.outcome == ("REVOKED", "charge, -charge")


class TestAFailedUndo:
    @pytest.fixture(params=["cancelled", "returned", "handled"])
    def undoing(self, request, orders):
        """Start an order that undoes three steps. Return the state and the further ledger that it should end with."""

        async def order():
            try:
                with orders.undo("charge"), orders.undo("hotel"), orders.undo("car"):
                    for name in ("charge", "hotel", "car"):
                        await orders.step(name)
                    if request.param == "cancelled":
                        await orders.wait()
                    raise Declined
            except Declined:
                if request.param == "returned":
                    return
            with suppress(Exception):
                await orders.step("mail")

        def start(**options):
            orders.start(orders.task(order, **options))
            if request.param == "cancelled":
                while not orders.ledger:  # its first run may have been lost
                    orders.sandbox.advance(60)
                orders.cancel()
                return "REVOKED", ""
            return "SUCCESS", ", mail" * (request.param == "handled")

        return start

    def test_it_halts_the_rest_until_a_retry(self, orders, undoing):
        orders.during("-hotel", ConnectionError("down"), times=2)
        state, rest = undoing()
        orders.sandbox.advance(3600)
        assert (orders.outcome, repr(orders.value)) == (
            ("FAILURE", f"{BOOKED}, -car, -hotel"),
            "ConnectionError('down')",
        )

        orders.retry()
        orders.retry()
        assert orders.outcome == (state, f"{BOOKED}, -car, -hotel, -hotel, -hotel, -charge{rest}")

    def test_a_further_cancellation_loses_no_undo(self, orders, undoing):
        orders.during("-hotel", ConnectionError())
        undoing()
        orders.cancel()
        if orders.outcome[0] == "FAILURE":
            orders.retry()
        assert orders.outcome[1] == f"{BOOKED}, -car, -hotel, -hotel, -charge"

    def test_the_retry_options_of_the_caller_apply(self, orders, undoing):
        orders.during("-hotel", ConnectionError(), times=2)
        state, rest = undoing(autoretry_for=(ConnectionError,))
        orders.sandbox.advance(3600)
        assert orders.outcome == (state, f"{BOOKED}, -car, -hotel, -hotel, -hotel, -charge{rest}")

    def test_those_retries_come_to_an_end(self, orders, undoing):
        orders.during("-hotel", ConnectionError(), times=100)
        undoing(autoretry_for=(ConnectionError,), max_retries=2)
        orders.sandbox.advance(3600)
        assert orders.outcome == ("FAILURE", f"{BOOKED}, -car, -hotel, -hotel, -hotel")

    @pytest.mark.parametrize("end", ["reject", "ignore", "revoked"])
    def test_an_undo_that_ends_without_a_result_counts_as_failed(self, app, orders, undoing, end):
        def revoke_itself():
            app.AsyncResult(orders.effect.request.id).revoke()
            raise orders.effect.retry(countdown=1)

        orders.during("-hotel", {"reject": Reject(requeue=False), "ignore": Ignore(), "revoked": revoke_itself}[end])
        state, rest = undoing()
        orders.sandbox.advance(7200)
        assert orders.outcome == ("FAILURE", f"{BOOKED}, -car, -hotel")

        orders.retry()
        assert orders.outcome == (state, f"{BOOKED}, -car, -hotel, -hotel, -charge{rest}")

    @pytest.mark.parametrize("write", range(18))
    @pytest.mark.proof_variants(r"coroutine|\b\d*[1-35-79]\b")
    def test_a_write_whose_reply_is_lost_changes_nothing(self, orders, undoing, monkeypatch, write):
        compare_and_set = SqliteKv.compare_and_set
        writes = itertools.count()

        def lose_reply(store, key, *args):
            is_written = compare_and_set(store, key, *args)
            if key == f"durable:{ORDER_ID}" and orders.app.current_task and next(writes) == write:
                raise BackendUnavailable("the reply is lost")
            return is_written

        monkeypatch.setattr(SqliteKv, "compare_and_set", lose_reply)
        state, rest = undoing()
        orders.sandbox.advance(3600)
        assert orders.outcome == (state, f"{BOOKED}, -car, -hotel, -charge{rest}")
        assert next(writes) > write

    def test_an_undo_that_is_killed_runs_again(self, orders, undoing):
        orders.during("-hotel", orders.sandbox.kill)
        state, rest = undoing()
        assert orders.outcome == (state, f"{BOOKED}, -car, -hotel, -hotel, -charge{rest}")

    def test_an_undo_that_keeps_crashing_fails_the_task(self, orders, undoing):
        orders.during("-hotel", orders.sandbox.kill, times=100)
        undoing()
        orders.sandbox.advance(3600)
        assert (orders.outcome[0], "-charge" in orders.ledger) == ("FAILURE", False)

    @pytest.mark.parametrize("point", ["before_body", "after_body", "before_commit", "after_commit"])
    @pytest.mark.parametrize("run", range(4))
    @pytest.mark.proof_variants("coroutine|before_body")
    def test_a_kill_of_the_caller_repeats_no_undo(self, orders, undoing, point, run):
        orders.sandbox.crash_at(point, "order", after=run)
        state, rest = undoing()
        orders.sandbox.advance(3600)
        assert orders.outcome == (state, f"{BOOKED}, -car, -hotel, -charge{rest}")

    @pytest.mark.parametrize("orders", KINDS[2:], indirect=True)
    @pytest.mark.parametrize("undoing", ["returned", "handled"], indirect=True)
    def test_it_fails_an_eager_task(self, orders, undoing):
        orders.during("-hotel", ConnectionError())
        undoing()
        assert (orders.outcome, type(orders.value)) == (("FAILURE", f"{BOOKED}, -car, -hotel"), ConnectionError)


class TestRetryFromAStep:
    @pytest.fixture
    def failed_order(self, orders):
        """Fail an order in its shipment. Its refund has the next of `amounts` in each life of the block."""

        def start(amounts, *, is_before):
            amounts = iter(amounts)

            def quote():
                return next(amounts)

            async def order():
                amount = await durable.astep("quote", quote) if orders.is_async else durable.step("quote", quote)
                if not is_before:
                    await orders.step("charge")
                with orders.undo("charge", f"refund {amount}"):
                    if is_before:
                        await orders.step("charge")
                    await orders.step("ship")
                    await orders.wait()

            orders.during("ship", Declined())
            orders.start(order)

        return start

    @pytest.mark.parametrize("is_before", [True, False])
    @pytest.mark.parametrize("from_step", ["quote", "charge"])
    @pytest.mark.parametrize(("end", "state", "undos"), [("approve", "SUCCESS", []), ("cancel", "REVOKED", [5])])
    def test_the_same_block_counts_once(self, orders, failed_order, is_before, from_step, end, state, undos):
        failed_order([5, 5], is_before=is_before)
        orders.retry(from_step)
        getattr(orders, end)()
        assert orders.outcome == (state, "charge, ship, charge, ship" + "".join(f", refund {each}" for each in undos))

    @pytest.mark.parametrize(
        ("is_before", "work", "undos"),
        [(True, "charge, ship", "refund 5"), (False, "charge, ship, charge", "refund 7, refund 5")],
    )
    def test_the_same_block_with_another_undo_stops_the_task(self, orders, failed_order, is_before, work, undos):
        failed_order([5, 7], is_before=is_before)
        orders.retry("quote")
        assert (orders.outcome, type(orders.value)) == (("FAILURE", work), JournalMismatch)
        orders.retry()
        assert (orders.outcome, type(orders.value)) == (("FAILURE", work), JournalMismatch)

        orders.cancel()
        assert orders.outcome == ("REVOKED", f"{work}, {undos}")

    @pytest.mark.parametrize(
        ("end", "state", "undos"),
        [("approve", "SUCCESS", "-wallet, -card"), ("cancel", "REVOKED", "-invoice, -wallet, -card")],
    )
    def test_a_forgotten_block_that_is_not_entered_again_stays_owed(self, orders, end, state, undos):
        choose = iter(["card", "wallet", "invoice"]).__next__

        async def order():
            way = await durable.astep("choose", choose) if orders.is_async else durable.step("choose", choose)
            with orders.undo(way):
                await orders.step(way)
                await orders.step("ship")
                await orders.wait()

        orders.during("ship", Declined(), times=2)
        orders.start(order)
        orders.retry("choose")
        orders.retry("choose")
        getattr(orders, end)()
        assert orders.outcome == (state, f"card, ship, wallet, ship, invoice, ship, {undos}")

    def test_a_block_counts_once_after_several_retries(self, orders, failed_order):
        orders.during("ship", Declined(), times=2)
        failed_order([5] * 4, is_before=True)
        for _ in range(3):
            orders.retry("quote")
        orders.cancel()
        assert orders.outcome == ("REVOKED", "charge, ship, " * 4 + "refund 5")

    @pytest.mark.parametrize("when", ["before the run", "before the step"])
    def test_a_cancellation_undoes_a_forgotten_step_that_does_not_begin_again(self, orders, when):
        async def order():
            await orders.step("check")
            with orders.undo("charge"):
                await orders.step("charge")
                await orders.step("ship")

        orders.during("ship", Declined())
        orders.start(order)
        orders.during("check", orders.revoke)
        orders.app.operations.durable.retry(ORDER_ID, from_step="check")
        orders.cancel() if when == "before the run" else orders.sandbox.drain()
        assert (orders.outcome[0], orders.ledger.count("charge"), orders.ledger.count("-charge")) == ("REVOKED", 1, 1)

    @pytest.mark.parametrize("from_step", ["charge", "ship"])
    @pytest.mark.parametrize("filler_count", [0, 20])
    def test_in_an_older_task_a_block_whose_leaving_is_forgotten_is_open_again(self, orders, from_step, filler_count):
        async def order():
            with orders.undo("charge"):
                await orders.step("charge")
                for _ in range(filler_count):
                    await orders.step("filler")
                await orders.step("pack")
                await orders.step("ship")
            await orders.step("mail")

        orders.during("mail", Declined())
        orders.start(order)
        orders.make_older()
        orders.during("ship", Declined())
        orders.retry(from_step)
        orders.cancel()
        assert (orders.outcome[0], orders.ledger[-2:]) == ("REVOKED", ["ship", "-charge"])

    def test_a_block_that_was_left_before_that_step_stays_left(self, orders):
        async def order():
            with orders.undo("charge"):
                await orders.step("charge")
            await orders.step("mail")
            await orders.step("ask")

        orders.during("ask", Declined(), times=2)
        orders.start(order)
        orders.retry("mail")
        orders.cancel()
        assert orders.outcome == ("REVOKED", "charge, mail, ask, mail, ask")

    def test_a_block_that_was_undone_before_that_step_is_not_undone_again(self, orders):
        async def order():
            with suppress(Declined), orders.undo("gift"):
                await orders.step("gift")
            await orders.step("mail")
            await orders.step("ask")

        orders.during("gift", Declined())
        orders.during("ask", Declined())
        orders.start(order)
        orders.retry("mail")
        assert orders.outcome == ("SUCCESS", "gift, -gift, mail, ask, mail, ask")


@pytest.mark.parametrize("path", ["leaves it", "works in it"])
def test_a_body_whose_error_is_gone_cannot_go_on_in_an_undone_block(orders, path):
    runs = itertools.count()

    async def order():
        with suppress(Declined), orders.undo("charge"):
            await orders.step("charge")
            if next(runs) == 0:
                raise Declined
            if path == "works in it":
                await orders.step("ship")
        await orders.step("mail")

    orders.start(order)
    assert (orders.outcome, type(orders.value)) == (("FAILURE", "charge, -charge"), JournalMismatch)
    orders.cancel()
    assert orders.outcome == ("REVOKED", "charge, -charge")
