"""`durable.cancel`, with which a task gives up."""

import asyncio
from contextlib import suppress

import pytest

from celeriac import durable
from celeriac.exceptions import CeleriacError, Ignore, JournalMismatch, Reject, TaskRevokedError
from support.undoing import KINDS, ORDER_ID, WORKER_KINDS, Declined, Orders, until

also_eagerly = pytest.mark.parametrize("orders", KINDS, indirect=True)
as_coroutine = pytest.mark.parametrize("orders", ["coroutine"], indirect=True)
either_reason = pytest.mark.parametrize(
    ("reason", "state"), [("no stock", "REVOKED"), (Declined("no stock"), "FAILURE")], ids=["text", "error"]
)
UNDONE = "charge, pack, -pack, -charge"


@pytest.fixture(params=WORKER_KINDS)
def orders(request, app, sandbox):
    return Orders(app, sandbox, request.param)


def giving_up(orders, reason, **options):
    async def order():
        with orders.undo("charge"):
            await orders.step("charge")
            with orders.undo("pack"):
                await orders.step("pack")
                await orders.give_up(reason)
        await orders.step("mail")

    return orders.task(order, **options)


@also_eagerly
@either_reason
def test_the_task_ends_with_its_reason_after_the_undos(orders, reason, state):
    orders.start(giving_up(orders, reason))
    assert orders.outcome == (state, UNDONE)
    assert type(orders.value) is (TaskRevokedError if state == "REVOKED" else Declined)
    assert (orders.value.args, orders.runs) == (("no stock",), 1)


@also_eagerly
@either_reason
def test_a_task_without_blocks_can_give_up(orders, reason, state):
    async def order():
        await orders.give_up(reason)

    orders.start(order)
    assert (orders.outcome, orders.value.args) == ((state, ""), ("no stock",))


@either_reason
def test_only_an_error_calls_the_hook_and_the_error_callback_and_nothing_follows(app, orders, reason, state):
    alert = app.task(name="alert")(lambda request, error, traceback: orders.work(f"alert {error!r}"))
    task = giving_up(orders, reason, on_failure=lambda *_: orders.work("hook"))
    orders.start(task, link=orders.effect.si("next"), link_error=alert.s())
    orders.sandbox.advance(3600)

    assert orders.ledger[:4] == UNDONE.split(", ")
    assert sorted(orders.ledger[4:]) == (["alert Declined('no stock')", "hook"] if state == "FAILURE" else [])


@also_eagerly
def test_an_error_that_is_given_up_on_is_not_retried_automatically(orders):
    orders.start(giving_up(orders, Declined(), autoretry_for=(Exception,)))
    orders.sandbox.advance(3600)
    assert orders.outcome == ("FAILURE", UNDONE)


@either_reason
@pytest.mark.parametrize("then", ["retry", "retry from", "cancel", "second call", "event"])
def test_nothing_brings_the_task_back(app, orders, reason, state, then):
    task = giving_up(orders, reason)
    orders.start(task)
    assert (orders.journal.is_over, orders.journal.has_given_up) == (True, state == "FAILURE")

    with suppress(CeleriacError, LookupError, ValueError):
        if then == "retry":
            app.operations.failures.retry(ORDER_ID)
        elif then == "retry from":
            orders.retry(from_step="charge")
        elif then == "cancel":
            orders.revoke()
        elif then == "second call":
            task.apply_async(task_id=ORDER_ID)
        else:
            assert not orders.result.notify("approval")
    orders.sandbox.advance(3600)
    assert (orders.outcome, orders.runs, orders.value.args) == ((state, UNDONE), 1, ("no stock",))


@also_eagerly
def test_a_handler_can_give_up_on_the_error_of_a_step(orders):
    async def order():
        try:
            with orders.undo("charge"):
                await orders.step("charge")
                await orders.step("ship")
        except Exception as error:
            await orders.step("alert")
            await orders.give_up(error)

    orders.during("ship", Declined("no such address"))
    orders.start(order)
    assert (orders.outcome, repr(orders.value)) == (
        ("FAILURE", "charge, ship, alert, -charge"),
        "Declined('no such address')",
    )
    assert "in work" in orders.result.traceback


@pytest.mark.parametrize("flaw", ["local class", "unencodable argument", "own signature"])
def test_an_error_that_cannot_be_restored_still_fails_the_task_after_the_undos(orders, flaw):
    class NoStock(Exception):
        def __init__(self, text, *, item=None):
            super().__init__(text)

    class NoItem(Declined):
        def __init__(self, item, count):
            super().__init__(f"no stock of {item}")

    error = {
        "local class": NoStock("no stock"),
        "unencodable argument": Declined("no stock", object()),
        "own signature": NoItem("pens", 3),
    }[flaw]
    orders.start(giving_up(orders, error))
    assert orders.outcome == ("FAILURE", UNDONE)
    assert (type(orders.value).__name__, "no stock" in str(orders.value)) == (type(error).__name__, True)


@either_reason
def test_the_body_cannot_take_it_back(orders, reason, state):
    async def order():
        with orders.undo("charge"):
            await orders.step("charge")
            with suppress(BaseException):
                await orders.give_up(reason)
        with suppress(BaseException):
            await orders.step("ship")
        with suppress(BaseException):
            await orders.give_up("another reason")
        return "shipped"

    orders.start(order)
    assert (orders.outcome, orders.value.args) == ((state, "charge, -charge"), ("no stock",))


@pytest.mark.parametrize(("predicate", "state"), [(Ignore(), "IGNORED"), (Reject(requeue=False), "FAILURE")])
def test_ignore_and_reject_are_only_raised_again(orders, predicate, state):
    orders.start(giving_up(orders, predicate))
    assert orders.sandbox.ran[-1].state == state
    assert orders.outcome[1] == (UNDONE if state == "IGNORED" else "charge, pack")


def test_a_retry_that_a_broad_handler_gives_up_on_is_still_a_retry(orders):
    async def order(self):
        try:
            with orders.undo("charge"):
                await orders.step("charge")
                if orders.runs == 1:
                    raise self.retry(countdown=10)
        except Exception as error:
            await orders.give_up(error)

    orders.start(order)
    orders.sandbox.advance(60)
    assert orders.outcome == ("SUCCESS", "charge")


@also_eagerly
@pytest.mark.parametrize("reason", [None, Declined, KeyboardInterrupt()], ids=["none", "class", "base exception"])
def test_any_other_reason_fails_the_task_and_undoes_nothing(orders, reason):
    orders.start(giving_up(orders, reason))
    assert (orders.outcome, type(orders.value)) == (("FAILURE", "charge, pack"), TypeError)


def test_a_step_cannot_give_up(orders):
    orders.during("pack", lambda: durable.cancel("no stock"))
    orders.start(giving_up(orders, "never"))
    assert (orders.outcome, type(orders.value)) == (("FAILURE", "charge, pack"), RuntimeError)


@as_coroutine
@pytest.mark.parametrize("function", ["cancel", "acancel"])
def test_a_coroutine_that_does_not_await_it_fails(orders, function):
    async def order():
        getattr(durable, function)("no stock")
        await orders.step("ship")

    orders.start(order)
    assert (orders.outcome, type(orders.value)) == (("FAILURE", ""), RuntimeError)


@either_reason
def test_a_revocation_that_came_first_counts(orders, reason, state):
    orders.during("pack", orders.revoke)
    orders.start(giving_up(orders, reason))
    assert orders.outcome == ("REVOKED", UNDONE)


@either_reason
def test_a_revocation_during_the_undos_changes_nothing(orders, reason, state):
    orders.during("-pack", orders.revoke, orders.take(30))
    orders.start(giving_up(orders, reason))
    orders.sandbox.advance(60)
    assert (orders.outcome, orders.value.args) == ((state, UNDONE), ("no stock",))


@either_reason
def test_the_reason_outlasts_a_failed_undo(orders, reason, state):
    orders.during("-pack", ConnectionError())
    orders.start(giving_up(orders, reason))
    assert (orders.outcome, type(orders.value)) == (("FAILURE", "charge, pack, -pack"), ConnectionError)

    orders.retry()
    assert (orders.outcome, orders.value.args) == ((state, "charge, pack, -pack, -pack, -charge"), ("no stock",))


@either_reason
@pytest.mark.parametrize("point", ["before_body", "after_body", "before_commit", "after_commit"])
@pytest.mark.parametrize("run", range(3))
@pytest.mark.proof_variants("coroutine")
def test_the_reason_outlasts_a_kill(orders, reason, state, point, run):
    orders.sandbox.crash_at(point, "order", after=run)
    orders.start(giving_up(orders, reason))
    orders.sandbox.advance(3600)
    assert (orders.outcome, orders.value.args) == ((state, UNDONE), ("no stock",))


def test_changed_code_cannot_give_up_on_a_task_that_had_gone_on(orders):
    async def order():
        with orders.undo("charge"):
            await orders.step("charge")
            if orders.runs > 1:
                await orders.give_up("no stock")
            await orders.step("ship")
            await orders.wait()

    orders.start(order)
    orders.approve()
    assert (orders.outcome, type(orders.value)) == (("FAILURE", "charge, ship"), JournalMismatch)


@also_eagerly
@either_reason
def test_a_caller_gets_the_reason_after_the_undos(orders, reason, state):
    member = giving_up(orders, reason)

    async def checkout():
        try:
            await orders.call("order", member.s())
        except (Declined, TaskRevokedError) as error:
            await orders.step("mail")
            return type(error).__name__, *error.args

    orders.start(checkout)
    assert orders.outcome == ("SUCCESS", f"{UNDONE}, mail")
    assert [*orders.value] == ["TaskRevokedError" if state == "REVOKED" else "Declined", "no stock"]


@either_reason
def test_the_retry_of_a_caller_does_not_repeat_a_member_that_has_given_up(orders, reason, state):
    member = giving_up(orders, reason)

    async def checkout():
        await orders.call("order", member.s())

    orders.start(orders.task(checkout, autoretry_for=(Declined, TaskRevokedError), max_retries=1))
    orders.sandbox.advance(3600)
    assert orders.outcome[1] == UNDONE
    assert orders.result.ready()


@as_coroutine
@either_reason
def test_a_branch_can_give_up_and_the_running_steps_end_first(orders, reason, state):
    async def slow():
        orders.work("begin")
        await until(lambda: orders.journal.revocation)
        orders.work("end")

    async def book():
        await durable.astep("slow", slow)
        await orders.step("confirm")

    async def check():
        await until(lambda: "begin" in orders.ledger)
        await orders.give_up(reason)

    async def order():
        with orders.undo("bookings"):
            await asyncio.gather(book(), check())

    orders.start(order)
    assert (orders.outcome, orders.value.args) == ((state, "begin, end, -bookings"), ("no stock",))
