"""The calls in an error handler of the body, and the undos, beside steps that are still running."""

import asyncio
import contextvars
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from celeriac import durable
from celeriac._features.durable import calls

SLOW_S = 0.1
"""Far longer than a refund needs to overtake a step for which it does not wait."""
needs_task_group = pytest.mark.skipif(sys.version_info < (3, 11), reason="Python has no TaskGroup")


class Trip:
    """A payment that takes a while, and a booking that ends once the payment is under way."""

    def __init__(self, did):
        self.did = did
        self.is_paying = threading.Event()
        self.is_revoking = False
        self.errors_of_payment = []

    async def pay(self):
        self.is_paying.set()
        while self.is_revoking:  # noqa: ASYNC110 - however long that takes, it has to fall within the payment
            await asyncio.sleep(0.001)
        await asyncio.sleep(SLOW_S)
        self.did("pay", self.errors_of_payment.pop() if self.errors_of_payment else None)

    async def book(self):
        await self.until_paying()
        raise LookupError("the hotel is full")

    async def until_paying(self):
        while not self.is_paying.is_set():  # noqa: ASYNC110 - the payment may be on another event loop
            await asyncio.sleep(0.001)

    async def be_revoked(self, result):
        await durable.astep("revoke", self._revoke, result)
        await durable.astep("book", int)

    async def _revoke(self, result):
        self.is_revoking = True
        try:
            await self.until_paying()
            await asyncio.to_thread(result.revoke)
        finally:
            self.is_revoking = False

    async def refund(self):
        await durable.astep("refund", self.did.later, "refund")


@pytest.fixture
def trip(did):
    return Trip(did)


@pytest.fixture
def note(app, did):
    """A task that does the work which its argument names."""

    @app.task(name="note")
    def task(name):
        did(name)

    return task


async def in_task_group(*coroutines):
    async with asyncio.TaskGroup() as steps:
        for coroutine in coroutines:
            steps.create_task(coroutine)


CRASHES = [None, "before_record", pytest.param("after_record", marks=pytest.mark.slow)]


@pytest.mark.parametrize("crash", CRASHES)
@pytest.mark.parametrize("handling", ["step", "gather", "sleep", "call"])
def test_a_handler_follows_the_step_that_was_running(app, sandbox, did, trip, note, handling, crash):
    @app.task(durable=True)
    async def order():
        try:
            await asyncio.gather(durable.astep("book", trip.book), durable.astep("pay", trip.pay))
            await durable.astep("confirm", did.later, "confirm")
        except LookupError:
            if handling == "gather":
                await asyncio.gather(durable.astep("refund", did.later, "refund"), durable.astep("log", int))
            elif handling == "call":
                await durable.acall("refund", note.s("refund"))
            elif handling == "sleep":
                await durable.asleep("cool off", 60)
                await trip.refund()
            else:
                await trip.refund()
            await durable.asleep("replay", 60)

    if crash is not None:
        sandbox.crash_at(crash, order, step="pay")
    result = order.delay()
    sandbox.advance("1 hour")

    assert did == (["pay", "pay", "refund"] if crash == "before_record" else ["pay", "refund"])
    assert result.state == "SUCCESS"


@pytest.mark.parametrize("crash", CRASHES)
@pytest.mark.parametrize("cause", ["error", "revocation"])
def test_an_undo_follows_the_step_that_was_running(app, sandbox, did, trip, note, cause, crash):
    @app.task(durable=True, bind=True)
    async def order(self):
        result = self.AsyncResult(self.request.id)
        with suppress(LookupError), durable.undo("pay", note.s("refund")):
            booking = durable.astep("book", trip.book) if cause == "error" else trip.be_revoked(result)
            await asyncio.gather(booking, durable.astep("pay", trip.pay))
            await durable.astep("confirm", did.later, "confirm")
        await durable.astep("report", int)

    if crash is not None:
        sandbox.crash_at(crash, order, step="pay")
    result = order.delay()
    sandbox.advance("1 hour")

    assert did == (["pay", "pay", "refund"] if crash == "before_record" else ["pay", "refund"])
    assert result.state == ("SUCCESS" if cause == "error" else "REVOKED")


@pytest.mark.parametrize("interruption", [None, "kill", "retry"])
def test_a_handler_follows_a_step_on_a_thread_that_a_replay_reaches_late(app, sandbox, did, trip, interruption):
    def pay():
        time.sleep(SLOW_S)
        durable.step("pay", lambda: asyncio.run(trip.pay()))

    @app.task(durable=True, autoretry_for=(ConnectionError,))
    def order():
        with ThreadPoolExecutor() as pool:
            booking = pool.submit(
                contextvars.copy_context().run, durable.step, "book", lambda: asyncio.run(trip.book())
            )
            pool.submit(contextvars.copy_context().run, pay)
            try:
                booking.result()
            except LookupError:
                durable.step("refund", did, "refund")

    if interruption == "kill":
        sandbox.crash_at("before_record", order, step="pay")
    if interruption == "retry":
        trip.errors_of_payment.append(ConnectionError())
    order.delay().get()

    assert did == (["pay", "refund"] if interruption is None else ["pay", "pay", "refund"])


def test_a_step_that_waits_for_its_retry_counts_as_running(app, sandbox, did):
    errors = [None, ConnectionError()]

    async def book():
        await asyncio.sleep(2 * SLOW_S)
        raise LookupError

    async def pay():
        await asyncio.sleep(SLOW_S)  # the replay gets to the handler first
        await durable.astep("pay", lambda: did("pay", errors.pop()))

    @app.task(durable=True, autoretry_for=(ConnectionError,))
    async def order():
        try:
            await asyncio.gather(durable.astep("book", book), pay())
        except LookupError:
            await durable.astep("refund", did.later, "refund")

    order.delay().get()
    assert did == ["pay", "pay", "refund"]


def test_a_handler_follows_a_step_after_an_error_of_plain_code(app, sandbox, did, trip):
    @app.task(durable=True)
    async def order():
        try:
            await asyncio.gather(trip.book(), durable.astep("pay", trip.pay))
        finally:
            await trip.refund()

    with pytest.raises(LookupError):
        order.delay().get()
    assert did == ["pay", "refund"]


@pytest.mark.parametrize("is_gathered", [False, True])
def test_a_step_that_fails_while_the_handler_waits_is_not_retried_after_it(app, sandbox, did, trip, is_gathered):
    errors = [KeyError("receipt")]

    @app.task(durable=True)
    async def order():
        try:
            await asyncio.gather(durable.astep("book", trip.book), durable.astep("pay", trip.pay))
        except LookupError:
            refund = durable.astep("refund", did.later, "refund")
            await (asyncio.gather(refund) if is_gathered else refund)
        if errors:
            raise errors.pop()

    trip.errors_of_payment.append(TimeoutError())
    result = order.delay()
    sandbox.drain()
    assert sandbox.steps(result) == ["book", "pay", "refund"]

    assert app.operations.failures.retry(result.id).count == 1
    sandbox.drain()

    assert (did, result.state) == (["pay", "refund"], "SUCCESS")


@needs_task_group
def test_a_revocation_does_not_make_a_task_group_cut_off_a_step(app, sandbox, did, trip, note):
    @app.task(durable=True, bind=True)
    async def order(self):
        with durable.undo("book", note.s("release")), durable.undo("pay", note.s("refund")):
            await in_task_group(trip.be_revoked(self.AsyncResult(self.request.id)), durable.astep("pay", trip.pay))

    result = order.delay()
    sandbox.drain()
    assert (did, result.state) == (["pay", "refund", "release"], "REVOKED")


@needs_task_group
def test_a_step_that_a_task_group_has_cut_off_is_undone(app, sandbox, did, trip, note):
    @app.task(durable=True)
    async def order():
        with suppress(Exception), durable.undo("pay", note.s("refund")):
            await in_task_group(durable.astep("book", trip.book), durable.astep("pay", asyncio.sleep, 600), start())

    async def start():
        await asyncio.sleep(SLOW_S)
        trip.is_paying.set()

    order.delay().get()
    assert did == ["refund"]


@pytest.mark.parametrize("together", [asyncio.gather, pytest.param(in_task_group, marks=needs_task_group)])
def test_the_steps_that_a_revocation_has_kept_from_running_are_not_undone(app, sandbox, did, note, together):
    @app.task(durable=True, bind=True)
    async def order(self):
        with durable.undo("revoke", note.s("undo")):
            await durable.astep("revoke", asyncio.to_thread, self.AsyncResult(self.request.id).revoke)
            with durable.undo("book", note.s("release")), durable.undo("pay", note.s("refund")):
                await together(*(durable.astep(name, did.later, name) for name in ("book", "pay")))

    order.delay()
    sandbox.drain()
    assert did == ["undo"]


@pytest.mark.parametrize(
    ("kind", "effects"), [("retried step", ["pay", "refund"]), ("call", ["refund"]), ("wait", ["refund"])]
)
def test_a_call_that_is_cancelled_while_it_waits_is_undone(app, sandbox, did, note, kind, effects):
    @app.task(durable=True, autoretry_for=(ConnectionError,), default_retry_delay=600)
    def order():
        with durable.undo("pay", note.s("refund")):
            if kind == "retried step":
                durable.step("pay", did, "pay", ConnectionError())
            elif kind == "call":
                durable.call("pay", note.s("pay").set(countdown=600))
            else:
                durable.wait_for("pay")

    result = order.delay()
    sandbox.advance(1)
    result.revoke()
    sandbox.advance(60)
    assert did == effects


def test_the_steps_of_one_handler_do_not_wait_for_each_other(app, sandbox, did, trip):
    has_apologized = asyncio.Event()

    async def apologize():
        has_apologized.set()

    @app.task(durable=True)
    async def order():
        try:
            await asyncio.gather(durable.astep("book", trip.book), durable.astep("pay", trip.pay))
        except LookupError:
            refund = asyncio.create_task(durable.astep("refund", asyncio.wait_for, has_apologized.wait(), 10))
            await asyncio.sleep(0)
            await durable.astep("apologize", apologize)
            return await refund

    assert order.delay().get() is True


def test_a_handler_that_waits_also_follows_a_later_step(app, sandbox, did, trip):
    async def ship():
        await asyncio.sleep(SLOW_S)
        did("ship")

    async def pay_and_ship():
        await durable.astep("pay", trip.pay)
        await durable.astep("ship", ship)

    @app.task(durable=True)
    async def order():
        try:
            await asyncio.gather(durable.astep("book", trip.book), pay_and_ship())
        except LookupError:
            await durable.asleep("cool off", 60)
            await durable.astep("recall", did.later, "recall")

    order.delay().get()
    assert did == ["pay", "ship", "recall"]


def test_gather_that_returns_exceptions_lets_every_branch_end_before_the_refund(app, sandbox, did, trip):
    async def pay_and_ship():
        await durable.astep("pay", trip.pay)
        await durable.astep("ship", did.later, "ship", turns=5)

    @app.task(durable=True)
    async def order():
        outcomes = await asyncio.gather(durable.astep("book", trip.book), pay_and_ship(), return_exceptions=True)
        if any(isinstance(outcome, BaseException) for outcome in outcomes):
            await trip.refund()

    order.delay().get()
    assert did == ["pay", "ship", "refund"]


@pytest.mark.parametrize("place", ["handler of a branch", "helper that a handler starts"])
def test_a_step_of_another_coroutine_does_not_wait(app, sandbox, did, place):
    has_reported = asyncio.Event()

    async def report():
        await durable.astep("report", has_reported.set)

    async def parse():
        try:
            await durable.astep("parse", int, "bad")
        except ValueError:
            await (report() if place == "handler of a branch" else asyncio.gather(report()))

    @app.task(durable=True)
    async def load():
        other_file = asyncio.create_task(durable.astep("load", asyncio.wait_for, has_reported.wait(), 10))
        await (asyncio.create_task(parse()) if place == "handler of a branch" else parse())
        return await other_file

    assert load.delay().get() is True


def test_a_step_that_blocks_a_handler_is_logged(app, sandbox, did, trip, caplog, monkeypatch):
    monkeypatch.setattr(calls, "_BLOCKED_WARNING_S", 0.01)

    async def listen():
        trip.is_paying.set()
        for _ in range(1000):
            if "cannot go on" not in caplog.text:
                await asyncio.sleep(0.01)
        did("listen")

    @app.task(durable=True)
    async def order():
        try:
            await asyncio.gather(durable.astep("book", trip.book), durable.astep("listen", listen))
        except LookupError:
            await trip.refund()

    order.delay().get()
    assert "cannot go on at 'refund' until the steps ['listen'] have ended" in caplog.text
    assert did == ["listen", "refund"]
