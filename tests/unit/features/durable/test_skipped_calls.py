"""A task may not sleep or wait for an event where a cancellation would skip a durable call that Python promises to run."""

import asyncio
import sys
from contextlib import asynccontextmanager, contextmanager, suppress

import pytest

from celeriac import durable
from celeriac._features.durable.rules import admission as admission_rules
from support.undoing import WORKER_KINDS, Declined, Orders

REFUSAL = "a cancellation would skip 'release'"


@pytest.fixture(params=WORKER_KINDS)
def orders(request, app, sandbox):
    return Orders(app, sandbox, request.param)


@pytest.mark.parametrize("wait", ["sleep", "wait"])
@pytest.mark.parametrize("call", ["step", "call", "sleep"])
@pytest.mark.parametrize("place", ["finally", "exit", "except", "inner handler"])
def test_the_wait_is_refused(orders, wait, call, place):
    def release():
        return getattr(orders, call)("release")

    @asynccontextmanager
    async def machine():
        try:
            yield
        finally:
            await release()

    async def in_exit():
        async with machine():
            await getattr(orders, wait)("training")

    async def in_finally():
        try:
            await getattr(orders, wait)("training")
        finally:
            await release()

    async def in_except():
        try:
            await getattr(orders, wait)("training")
        except BaseException:
            await release()
            raise

    async def in_inner_handler():
        try:
            await getattr(orders, wait)("training")
        finally:
            try:
                raise Declined
            except Declined:
                await release()

    orders.start(
        {"finally": in_finally, "exit": in_exit, "except": in_except, "inner handler": in_inner_handler}[place]
    )

    assert orders.outcome == ("FAILURE", "")
    assert REFUSAL in str(orders.value)
    assert "step 'training'" in str(orders.value)


@pytest.mark.parametrize("how", ["gather", "shield"])
def test_a_call_in_an_asyncio_task_of_the_finally_block_counts(app, sandbox, did, how):
    async def release():
        await durable.astep("release", did.later, "release")

    @app.task(durable=True)
    async def train():
        try:
            await durable.asleep("training", 60)
        finally:
            await getattr(asyncio, how)(release())

    with pytest.raises(RuntimeError, match=REFUSAL):
        train.delay().get()


@pytest.mark.skipif(sys.implementation.name == "pypy", reason="PyPy closes a generator at any later time")
def test_a_call_in_the_finally_block_of_an_open_generator_counts(app, sandbox, did):
    def machines():
        try:
            yield "first"
        finally:
            durable.step("release", did, "release")

    @app.task(durable=True)
    def train():
        for machine in machines():
            durable.sleep(machine, 60)

    with pytest.raises(RuntimeError, match=REFUSAL):
        train.delay().get()


@pytest.mark.parametrize(
    ("end", "outcome"),
    [
        ("approved", ("SUCCESS", "rent, ship, release")),
        ("cancelled", ("REVOKED", "rent, -rent")),
        ("failed", ("FAILURE", "rent, ship, -rent")),
    ],
)
def test_the_advised_block_cleans_up_at_each_end_of_the_retried_task(orders, end, outcome):
    async def before():
        await orders.step("rent")
        try:
            await orders.wait()
        finally:
            await orders.step("release")

    async def after():
        try:
            with orders.undo("rent"):
                await orders.step("rent")
                await orders.wait()
                await orders.step("ship")
                await orders.step("release")
        except Exception as error:
            await orders.give_up(error)

    bodies = [before]

    async def order():
        await bodies[-1]()

    orders.start(order)
    assert orders.outcome == ("FAILURE", "rent")

    bodies.append(after)
    orders.retry()
    if end == "failed":
        orders.during("ship", Declined())
    orders.cancel() if end == "cancelled" else orders.approve()
    assert orders.outcome == outcome


def test_other_code_around_a_wait_is_let_through(orders):
    @contextmanager
    def plain_code():
        try:
            yield
        finally:
            orders.work("log")

    async def order():
        try:
            await orders.call("load")
            await orders.step("flaky", autoretry_for=(Declined,), default_retry_delay=1)
        finally:
            await orders.step("report")
            await orders.sleep("in finally", 1)

        with suppress(BaseException):
            await orders.sleep("suppressed", 1)
        await orders.step("next")

        try:
            with plain_code():
                await orders.wait(timeout=1)
        except Exception:
            await orders.step("remind")

    orders.during("flaky", Declined())
    orders.start(order)
    orders.sandbox.advance(60)
    assert orders.outcome == ("SUCCESS", "load, flaky, flaky, report, next, log, log, remind")


def test_a_task_that_began_before_the_rule_goes_on_waiting(orders, monkeypatch):
    async def order():
        await orders.sleep(seconds=1)
        try:
            await orders.wait()
        finally:
            await orders.step("release")

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(admission_rules, "CHECKS", 0)
        orders.start(order)
    orders.sandbox.advance(5)
    orders.approve()

    assert orders.outcome == ("SUCCESS", "release")
