"""Blocks around steps that run concurrently, in asyncio tasks or threads."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from contextvars import copy_context

import pytest

from celeriac import durable
from support.undoing import Declined, Orders, until
from support.waiting import eventually

pytestmark = pytest.mark.slow

FORMS = [
    "gather",
    "collected",
    "as_completed",
    "wait",
    pytest.param("group", marks=pytest.mark.skipif(sys.version_info < (3, 11), reason="needs TaskGroup")),
]


@pytest.fixture
def orders(app, sandbox):
    return Orders(app, sandbox, "coroutine")


@pytest.fixture
def threaded(app, sandbox):
    return Orders(app, sandbox, "function")


async def concurrently(form, coroutines):
    if form in ("gather", "collected"):
        await asyncio.gather(*coroutines, return_exceptions=form == "collected")
    elif form == "group":
        async with asyncio.TaskGroup() as tasks:
            for coroutine in coroutines:
                tasks.create_task(coroutine)
    else:
        tasks = [*map(asyncio.ensure_future, coroutines)]
        try:
            if form == "wait":
                await asyncio.wait(tasks)
            else:
                for task in asyncio.as_completed(tasks):
                    await task
        finally:
            for task in tasks:
                task.add_done_callback(lambda done: done.cancelled() or done.exception())


def lasting(orders, name, condition):
    """Return a step that begins, and ends once a condition holds."""

    async def work():
        orders.work(name)
        await until(condition)
        await asyncio.sleep(0.02)
        orders.work(f"{name} ends")

    return durable.astep(name, work)


def on_threads(function, items, count):
    with ThreadPoolExecutor(count) as pool:
        futures = [pool.submit(copy_context().run, function, item) for item in items]
    return [future.result() for future in futures]


@pytest.mark.parametrize("kind", ["coroutine", "eager coroutine", "function"])
@pytest.mark.parametrize("edge", ["enter", "leave"])
def test_only_the_body_enters_and_leaves_a_block(app, sandbox, kind, edge):
    orders = Orders(app, sandbox, kind)

    async def order():
        undos = ExitStack()
        if edge == "leave":
            undos.enter_context(orders.undo("hotel"))

        def in_branch(_):
            undos.close() if edge == "leave" else undos.enter_context(orders.undo("hotel"))

        async def branch():
            in_branch(None)

        with undos, suppress(Exception):
            await asyncio.gather(branch()) if orders.is_async else on_threads(in_branch, [None], 1)
        await orders.step("hotel")

    orders.start(order)
    assert (orders.outcome, type(orders.value)) == (("FAILURE", ""), RuntimeError)
    assert "only the body" in str(orders.value)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("blocks", ["one", "each"])
def test_no_step_begins_after_a_cancellation_and_the_running_ones_end_before_the_undos(orders, form, blocks):
    async def payouts():
        places = asyncio.Semaphore(2)

        async def pay(number):
            async with places:
                await lasting(orders, f"pay {number}", lambda: "pay 1" in orders.ledger)

        with ExitStack() as undos:
            for name in ["all"] if blocks == "one" else [f"pay {number}" for number in range(5)]:
                undos.enter_context(orders.undo(name))
            await concurrently(form, [*map(pay, range(5))])

    orders.during("pay 1", orders.revoke)
    orders.start(payouts)
    work, undos = orders.ledger[:4], orders.ledger[4:]
    assert (orders.outcome[0], sorted(work)) == ("REVOKED", ["pay 0", "pay 0 ends", "pay 1", "pay 1 ends"])

    # An item that never began may be undone too.
    allowed = ["-all"] if blocks == "one" else [f"-pay {number}" for number in (4, 3, 2, 1, 0)]
    assert undos == [undo for undo in allowed if undo in undos]
    assert undos[-2:] == allowed[-2:]


def test_the_same_holds_for_threads(threaded):
    both_running = threading.Barrier(2, timeout=60)

    def work(number):
        threaded.work(f"pay {number}")
        both_running.wait()
        if number == 0:
            threaded.revoke()
        both_running.wait()
        threaded.work(f"pay {number} ends")

    async def payouts():
        with threaded.undo("all"):
            on_threads(lambda number: durable.step(f"pay {number}", work, number), range(5), 2)

    threaded.start(payouts)
    assert (threaded.outcome[0], threaded.ledger[-1]) == ("REVOKED", "-all")
    assert sorted(threaded.ledger[:-1]) == ["pay 0", "pay 0 ends", "pay 1", "pay 1 ends"]


@pytest.mark.parametrize("form", FORMS)
def test_concurrent_last_steps_that_end_after_the_cancellation_leave_their_block(orders, form):
    async def order():
        with orders.undo("charge"):
            await orders.step("charge")
            await concurrently(form, [lasting(orders, name, lambda: "b" in orders.ledger) for name in "ab"])
        await orders.step("mail")

    orders.during("b", orders.revoke)
    orders.start(order)
    assert (orders.outcome[0], sorted(orders.ledger)) == ("REVOKED", ["a", "a ends", "b", "b ends", "charge"])


@pytest.mark.parametrize("form", FORMS)
def test_a_block_after_concurrent_steps_is_entered_despite_the_cancellation(orders, form):
    async def order():
        await concurrently(form, [lasting(orders, name, lambda: "b" in orders.ledger) for name in "ab"])
        with orders.undo("both"):
            await orders.wait()

    orders.during("b", orders.revoke)
    orders.start(order)
    assert (orders.outcome[0], orders.ledger[4:]) == ("REVOKED", ["-both"])


@pytest.mark.parametrize("form", ["collected", "wait"])
def test_a_swallowed_suspension_does_not_leave_the_block(orders, form):
    async def order():
        with orders.undo("charge"):
            await orders.step("charge")
            await concurrently(form, [orders.step("ship", autoretry_for=(Declined,))])
        with orders.undo("gift"):
            return "shipped"

    orders.during("ship", Declined())
    orders.start(order)
    assert orders.outcome == ("WAITING", "charge, ship")
    orders.cancel()
    assert orders.outcome == ("REVOKED", "charge, ship, -charge")


def test_the_undo_of_each_item_runs_to_its_end(orders):
    @orders.task
    async def give_back(room):
        await orders.step("release", f"release {room}")
        await orders.sleep(seconds=room)
        await orders.step("refund", f"refund {room}")

    async def trip(room):
        await lasting(orders, f"book {room}", lambda: "book 2" in orders.ledger)
        await orders.step(f"confirm {room}")

    async def trips():
        with ExitStack() as undos:
            for room in range(3):
                undos.enter_context(durable.undo(f"book {room}", give_back.s(room)))
            await asyncio.gather(*map(trip, range(3)))

    orders.during("book 2", orders.revoke)
    orders.start(trips)
    orders.sandbox.advance(60)
    assert orders.outcome[0] == "REVOKED"
    assert orders.ledger[6:] == [f"{what} {room}" for room in (2, 1, 0) for what in ("release", "refund")]


async def end_handler():
    """Do what the guide asks for on PyPy 7.3.19, where a future's error stays current until the coroutine next waits."""
    if sys.implementation.name == "pypy":
        await asyncio.sleep(0)


class TestAFailedGather:
    """The car is declined while the hotel is being booked. The hotel's coroutine would go on to confirm it."""

    @pytest.fixture
    def trip(self, orders):
        def define(in_handler=None, after_handler=None):
            async def hotel():
                await lasting(orders, "hotel", lambda: "car" in orders.ledger)
                await asyncio.sleep(0.05)
                await orders.step("confirm")

            async def car():
                await until(lambda: "hotel" in orders.ledger)
                await orders.step("car")

            async def trip():
                try:
                    with orders.undo("bookings"):
                        await asyncio.gather(hotel(), car())
                except Declined:
                    if in_handler is not None:
                        await in_handler()
                if after_handler is not None:
                    await after_handler()

            return trip

        orders.during("car", Declined())
        return define

    def work_of(self, orders):
        """Return the state and the ledger without the confirmation, which may only come before the undo."""
        assert "confirm" not in orders.ledger[orders.ledger.index("-bookings") :]
        state, ledger = orders.outcome
        return state, ledger.replace(", confirm", "")

    def test_the_undo_at_the_return_waits_for_the_running_step(self, orders, trip):
        orders.start(trip())
        assert self.work_of(orders) == ("SUCCESS", "hotel, car, hotel ends, -bookings")

    def test_the_undo_after_giving_up_waits_for_it(self, orders, trip):
        orders.start(trip(in_handler=lambda: orders.give_up("no car")))
        assert self.work_of(orders) == ("REVOKED", "hotel, car, hotel ends, -bookings")

    def test_a_step_in_the_handler_waits_for_it_and_undoes_nothing(self, orders, trip):
        orders.start(trip(in_handler=lambda: orders.step("alert")))
        assert self.work_of(orders) == ("SUCCESS", "hotel, car, hotel ends, alert, -bookings")

    @pytest.mark.parametrize("how", ["step", "gather", "helper", "call", "sleep"])
    def test_the_first_call_after_the_handler_waits_for_it_and_for_the_undo(self, orders, trip, how):
        async def helper():
            await orders.step("train")

        async def after_handler():
            await end_handler()
            if how == "sleep":
                await orders.sleep(seconds=0)
            await {
                "gather": lambda: asyncio.gather(orders.step("train")),
                "helper": lambda: asyncio.gather(helper()),
                "call": lambda: orders.call("train"),
            }.get(how, helper)()
            await asyncio.sleep(0.1)  # the hotel's coroutine gets to its next step

        orders.start(trip(after_handler=after_handler))
        assert self.work_of(orders) == ("SUCCESS", "hotel, car, hotel ends, -bookings, train")


def test_several_steps_after_a_handler_wait_for_one_undo(orders):
    async def trip():
        with suppress(Declined), orders.undo("car"):
            await orders.step("car")
        await asyncio.gather(orders.step("train"), orders.step("taxi"))

    orders.during("car", Declined())
    orders.start(trip)
    assert (orders.outcome[0], orders.ledger[:2], sorted(orders.ledger[2:])) == (
        "SUCCESS",
        ["car", "-car"],
        ["taxi", "train"],
    )


@pytest.mark.parametrize("end", ["return", "step"])
def test_the_undo_waits_for_a_thread_that_the_body_has_not_joined(threaded, end):
    pool = ThreadPoolExecutor(1)

    def hotel():
        threaded.work("hotel")
        eventually(lambda: "car" in threaded.ledger)
        threading.Event().wait(0.05)
        threaded.work("hotel ends")

    async def trip():
        with suppress(Declined), threaded.undo("bookings"):
            booking = pool.submit(copy_context().run, durable.step, "hotel", hotel)
            eventually(lambda: "hotel" in threaded.ledger)
            await threaded.step("car")
            booking.result()
        if end == "step":
            await threaded.step("train")

    threaded.during("car", Declined())
    with pool:
        threaded.start(trip)
    assert threaded.outcome == ("SUCCESS", "hotel, car, hotel ends, -bookings" + ", train" * (end == "step"))


@pytest.mark.parametrize("work", ["coroutine", "thread"])
def test_a_step_that_the_body_has_cut_off_is_undone_after_it_has_stopped(orders, work):
    def blocking():
        orders.work("charge")
        threading.Event().wait(0.1)
        orders.work("charge ends")

    async def charge():
        if work == "thread":
            await asyncio.to_thread(blocking)
        orders.work("charge")
        try:
            await asyncio.sleep(600)
        finally:
            orders.work("charge ends")

    async def order():
        with suppress(asyncio.CancelledError), orders.undo("charge"):
            charging = asyncio.ensure_future(durable.astep("charge", charge))
            await until(lambda: orders.ledger)
            charging.cancel()
            await charging

    orders.start(order)
    assert orders.outcome == ("SUCCESS", "charge, charge ends, -charge")


@pytest.mark.parametrize("how", ["revocation", "giving up"])
def test_an_interrupted_step_is_undone_after_its_coroutine_has_ended(orders, how):
    async def charge():
        orders.work("charge")
        try:
            await asyncio.sleep(600)
        finally:
            await asyncio.sleep(0.02)
            orders.work("charge ends")

    async def stop():
        await until(lambda: orders.ledger)
        await orders.give_up("too slow") if how == "giving up" else orders.revoke()

    async def order():
        with orders.undo("charge"):
            await asyncio.gather(durable.astep(durable.Step("charge", interruptible=True), charge), stop())

    orders.start(order)
    assert orders.outcome == ("REVOKED", "charge, charge ends, -charge")


def test_an_eager_coroutine_undoes_a_failed_gather_after_its_running_step(app, sandbox):
    orders = Orders(app, sandbox, "eager coroutine")

    async def trip():
        with suppress(Declined), orders.undo("bookings"):
            await asyncio.gather(lasting(orders, "hotel", lambda: "car" in orders.ledger), orders.step("car"))
        await end_handler()
        await orders.step("train")

    orders.during("car", Declined())
    orders.start(trip)
    assert orders.outcome == ("SUCCESS", "hotel, car, hotel ends, -bookings, train")
