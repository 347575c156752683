"""The asyncio tasks inside a step, and around it."""

import asyncio
import gc
import sys
from contextlib import AsyncExitStack, suppress

import pytest

from celeriac import durable


async def decline():
    await asyncio.sleep(0)
    raise KeyError


def test_a_failed_step_cancels_its_own_subtasks_before_the_body_goes_on(app, sandbox):
    subtasks = {}

    async def start(name):
        subtasks[name] = asyncio.create_task(asyncio.sleep(600))

    async def charge():
        await start("own")
        await asyncio.gather(start("nested"), decline())

    @app.task(durable=True)
    async def order():
        await start("earlier")
        neighbour = asyncio.create_task(start("of a neighbour"))
        with suppress(KeyError):
            await durable.astep("charge", charge)
        await neighbour
        return sorted(name for name, subtask in subtasks.items() if not subtask.cancel())

    assert order.delay().get() == ["nested", "own"]


@pytest.mark.skipif(sys.version_info < (3, 11), reason="Python has no TaskGroup")
def test_a_step_that_a_task_group_cuts_off_is_logged(app, sandbox, caplog):
    has_started = asyncio.Event()

    async def charge():
        has_started.set()
        await asyncio.sleep(600)

    async def reserve():
        await has_started.wait()
        await decline()

    @app.task(durable=True)
    async def order():
        async with asyncio.TaskGroup() as steps:
            steps.create_task(durable.astep("charge", charge))
            steps.create_task(durable.astep("reserve", reserve))

    order.delay().get(propagate=False)
    assert "cancelled the running step 'charge'" in caplog.text


def test_a_wait_in_a_subtask_fails_the_task_even_if_nobody_reads_its_error(app, sandbox, did):
    @app.task(durable=True)
    async def order():
        await asyncio.wait([asyncio.create_task(durable.asleep("deadline", 600))])
        await durable.astep("give up", did.later, "give up")

    with pytest.raises(RuntimeError, match="only the body's own thread or asyncio task can wait"):
        order.delay().get()
    assert did == []


@pytest.mark.parametrize("scope", ["asyncio", "anyio", "none"])
def test_a_timeout_that_a_suspension_would_disable_is_logged(app, sandbox, caplog, scope):
    if scope == "asyncio" and sys.version_info < (3, 11):
        pytest.skip("asyncio.timeout needs Python 3.11")

    @app.task(durable=True)
    async def order():
        async with AsyncExitStack() as scopes:
            if scope == "asyncio":
                await scopes.enter_async_context(asyncio.timeout(600))
            if scope == "anyio":
                scopes.enter_context(pytest.importorskip("anyio", reason="anyio is not installed").fail_after(600))
            await durable.await_for("approved")

    order.apply_async(soft_time_limit=600)
    sandbox.drain()
    assert ("'approved' inside an asyncio timeout" in caplog.text) == (scope != "none")


@pytest.mark.slow
@pytest.mark.cpython("only the collector closes a generator there")
@pytest.mark.parametrize("is_async", [False, True])
def test_a_generator_that_a_suspension_leaves_open_makes_no_durable_call(app, sandbox, did, caplog, is_async):
    def pages():
        try:
            yield
        finally:
            durable.step("close", did, "close")

    async def apages():
        try:
            yield
        finally:
            await durable.astep("close", did.later, "close")

    nap = app.task(name="nap")(lambda: None).s().set(countdown=60)

    def body():
        iterator = pages()
        for _ in iterator:
            durable.call("nap", nap)

    async def abody():
        iterator = apages()
        async for _ in iterator:
            await durable.acall("nap", nap)

    @app.task(durable=True)
    def collector():
        gc.collect()

    result = app.task(durable=True)(abody if is_async else body).delay()
    collector.delay().get()
    assert did == []
    result.get()
    gc.collect()
    assert did == ["close"]
    assert "durable call" not in caplog.text
