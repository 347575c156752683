"""An undo runs if any work of its block has begun, and only once all that work has ended."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import pytest

from celeriac import durable
from celeriac.testing import Sandbox
from support.undoing import WORKER_KINDS, Declined, Orders, until

pytestmark = pytest.mark.slow


@pytest.fixture
def sandbox(app):
    """A worker with free slots, so that a caller runs while one of its members takes its time."""
    with Sandbox(app, concurrency=4) as opened:
        yield opened


@pytest.fixture(params=WORKER_KINDS)
def orders(request, app, sandbox):
    return Orders(app, sandbox, request.param)


ON_A_LOOP = pytest.mark.parametrize("orders", ["coroutine"], indirect=True)


@pytest.mark.parametrize("first", ["step", "failed step", "loop"])
@pytest.mark.parametrize("named", ["step", "call"])
def test_a_cancellation_at_the_named_call_undoes_the_earlier_work_of_its_block(orders, first, named):
    async def provision():
        with orders.undo("activate"):
            with suppress(Declined):
                await (orders.loop("network", 1) if first == "loop" else orders.step("network"))
            await getattr(orders, named)("activate")

    effect = "network 0" if first == "loop" else "network"
    orders.during(effect, orders.revoke, Declined() if first == "failed step" else int)
    orders.start(provision)
    assert orders.outcome == ("REVOKED", f"{effect}, -activate")


def test_work_before_a_block_does_not_make_it_owed(orders):
    async def order():
        with orders.undo("reserve"):
            await orders.step("reserve")
            with orders.undo("charge"):
                await orders.step("charge")

    orders.during("reserve", orders.revoke)
    orders.start(order)
    assert orders.outcome == ("REVOKED", "reserve, -reserve")


@pytest.mark.parametrize("orders", ["function"], indirect=True)
def test_a_step_on_another_thread_makes_its_block_owed(orders):
    async def provision():
        with orders.undo("activate"):
            with ThreadPoolExecutor(1) as pool:
                pool.submit(copy_context().run, orders.step, "network").result()
            await orders.step("activate")

    orders.during("network", orders.revoke)
    orders.start(provision)
    assert orders.outcome == ("REVOKED", "network, -activate")


@ON_A_LOOP
def test_a_step_that_runs_beside_the_named_one_makes_its_block_owed(orders):
    async def network():
        orders.work("network")
        await asyncio.sleep(0.05)

    async def activate():
        await until(lambda: orders.ledger)
        await orders.step("activate")

    async def provision():
        with orders.undo("activate"):
            await asyncio.gather(durable.astep("network", network), activate())

    orders.during("network", orders.revoke)
    orders.start(provision)
    assert orders.outcome == ("REVOKED", "network, -activate")


async def abandon_a_thread(orders):
    """Make a step that fails while its charge goes on in a thread."""

    def blocking():
        orders.work("charge")
        threading.Event().wait(0.2)
        orders.work("charged")

    async def charge():
        charging = asyncio.ensure_future(asyncio.to_thread(blocking))
        await until(lambda: orders.ledger)
        charging.cancel()
        raise Declined

    await durable.astep("charge", charge)


@ON_A_LOOP
@pytest.mark.parametrize("then", ["call", "sleep", "failure"])
def test_no_undo_in_a_later_run_overtakes_a_thread(orders, then):
    async def order():
        try:
            with orders.undo("charge"):
                await abandon_a_thread(orders)
        except Declined:
            if then == "failure":
                raise
            await (orders.call("tell") if then == "call" else orders.sleep("nap", 1))
            await orders.give_up("slow")

    orders.start(order)
    orders.cancel()
    assert [each for each in orders.ledger if each != "tell"] == ["charge", "charged", "-charge"]


@ON_A_LOOP
@pytest.mark.parametrize("member_end", ["failure", "success"])
def test_no_undo_overtakes_the_thread_of_a_called_task(orders, member_end):
    @orders.task
    async def payment():
        with suppress(Declined if member_end == "success" else ()):
            await abandon_a_thread(orders)

    async def order():
        with suppress(Declined), orders.undo("charge"):
            await orders.call("payment", payment.s())
            raise Declined

    orders.start(order)
    assert orders.outcome == ("SUCCESS", "charge, charged, -charge")


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("member_end", ["failure", "success"])
@pytest.mark.parametrize("end", ["return", "go on", "give up"])
def test_no_undo_overtakes_a_call_that_a_member_has_left_running(orders, end, member_end, depth):
    @orders.task
    async def payment(depth):
        if depth > 1:
            await orders.call("payment", payment.s(depth - 1))
            return
        with suppress(durable.WaitTimeout if member_end == "success" else ()):
            await orders.call("charge", timeout=5)

    async def order():
        with suppress(durable.WaitTimeout, Declined), orders.undo("charge"):
            await orders.call("payment", payment.s(depth))
            raise Declined
        if end == "give up":
            await orders.give_up("slow")
        if end == "go on":
            await orders.step("mail")

    orders.during("charge", orders.take(40), lambda: orders.work("charged"))
    orders.start(order)
    orders.sandbox.advance(60)
    assert orders.outcome[1] == "charge, charged, -charge" + ", mail" * (end == "go on")
