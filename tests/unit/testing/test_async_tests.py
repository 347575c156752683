"""A sandbox that is awaited runs coroutines on the test's own event loop."""

import asyncio
import gc
from contextlib import asynccontextmanager, closing

import pytest

from celeriac import Celeriac, durable
from celeriac.exceptions import SoftTimeLimitExceeded
from celeriac.testing import Sandbox


@pytest.fixture
def app():
    with Celeriac("shop", broker="memory://", set_as_current=False) as made:
        yield made
    gc.collect()  # a killed run leaves asyncio tasks behind, which must not be finalized during the next test


class Pool:
    """A resource that works only on the loop that has opened it."""

    def __init__(self):
        self.events = []

    @asynccontextmanager
    async def opened(self):
        self.loop = asyncio.get_running_loop()
        self.events.append("enter")
        yield
        await self.use()
        self.events.append("leave")

    async def use(self):
        await asyncio.sleep(0)
        assert asyncio.get_running_loop() is self.loop
        return "used"


@pytest.mark.slow
@pytest.mark.parametrize("wait", ["aadvance", "result"])
@pytest.mark.parametrize("name", ["plain", "nested", "from_function", "batch", "steps"])
def test_every_kind_of_coroutine_runs_on_the_loop_of_the_test(app, name, wait):
    pool = Pool()

    @app.task(name="plain", preload=pool.opened)
    async def plain(_):
        return await pool.use()

    @app.task(name="nested")
    async def nested(depth):
        inner = nested if depth else plain
        await inner.delay(0)
        return max(await asyncio.gather(inner.delay(0).aget(), plain.apply_async([0], countdown=5).aget()))

    @app.task(name="from_function")
    def from_function(_):
        return plain.delay(0).get(disable_sync_subtasks=False)

    @app.batch_task(name="batch", size=2, wait=1, preload=pool.opened)
    async def batch(items):
        return [await pool.use() for _ in items]

    @app.task(name="steps", durable=True, preload=pool.opened)
    async def steps(_):
        await durable.asleep("pause", 60)
        return await durable.astep("use", pool.use)

    async def test():
        async with Sandbox(app) as sandbox:
            result = await app.tasks[name].adelay(1)
            if wait == "aadvance":
                await sandbox.aadvance("1 hour")
                assert result.ready()
            assert await result == await pool.use()
        assert pool.events == ["enter", "leave"]

    asyncio.run(test())


def test_a_preload_moves_to_each_new_loop_and_is_always_left(app):
    pool = Pool()

    @app.task(preload=pool.opened)
    async def query():
        await pool.use()

    with closing(asyncio.new_event_loop()) as outliving_loop, Sandbox(app, propagate=True) as sandbox:
        query.delay().get()
        asyncio.run(query.delay().aget())
        query.delay().get()
        query.delay()
        outliving_loop.run_until_complete(sandbox.adrain())
    assert pool.events == ["enter", "leave"] * 4


def test_a_blocking_call_after_an_awaited_one_gets_a_preload_on_its_own_loop(app):
    loops = []

    @asynccontextmanager
    async def connected():
        loops.append(asyncio.get_running_loop())
        yield

    @app.task(preload=connected)
    async def is_connected():
        return loops[-1] is asyncio.get_running_loop()

    async def test():
        with Sandbox(app) as sandbox:
            result = is_connected.delay()
            await sandbox.adrain()
            assert result.get()
            assert await is_connected.delay()
            assert len(loops) == 1
            assert is_connected.delay().get()

    asyncio.run(test())


@pytest.mark.parametrize("is_awaited", [False, True])
def test_crashes_time_limits_and_errors_work_as_in_drain(app, is_awaited):
    @app.task(bind=True, soft_time_limit=10)
    async def slow(self):
        if self.request.attempt == 1:
            sandbox.kill()
        if is_awaited:
            await sandbox.aadvance(20)
        else:
            sandbox.advance(20)

    with Sandbox(app, propagate=True) as sandbox:
        slow.delay()
        with pytest.raises(SoftTimeLimitExceeded):
            asyncio.run(sandbox.aadvance(60))
    assert [run.state for run in sandbox.ran] == ["CRASHED", "FAILURE"]


@pytest.mark.parametrize("action", ["cancel", "block", "close"])
def test_a_task_that_never_ends_does_not_hang_the_test(app, action):
    has_started = asyncio.Event()
    has_ended = asyncio.Event()

    @app.task
    async def endless():
        has_started.set()
        try:
            await asyncio.Event().wait()
        finally:
            has_ended.set()

    async def test():
        async with Sandbox(app) as sandbox:
            result = endless.delay()
            waiting = asyncio.ensure_future(sandbox.adrain() if action == "cancel" else result.aget())
            await has_started.wait()
            assert not result.ready()
            if action == "block":
                sandbox.drain()
                assert "await adrain()" in str(result.result)
            endless.delay()
            waiting.cancel()
            await asyncio.wait([waiting])
        await has_ended.wait()
        assert len(sandbox.ran) == 1

    asyncio.run(test())


async def in_gather(*coroutines):
    await asyncio.gather(*coroutines)


async def despite_errors(*coroutines):
    await asyncio.gather(*coroutines, return_exceptions=True)


async def in_wait(*coroutines):
    await asyncio.wait([asyncio.create_task(coroutine) for coroutine in coroutines])


async def in_task_group(*coroutines):
    async with asyncio.TaskGroup() as subtasks:
        for coroutine in coroutines:
            subtasks.create_task(coroutine)


TOGETHER = [in_gather, despite_errors, in_wait, *([in_task_group] if hasattr(asyncio, "TaskGroup") else [])]


@pytest.mark.slow
@pytest.mark.parametrize("is_awaited", [True, False])
@pytest.mark.parametrize("place", ["subtask", "thread", "step"])
@pytest.mark.parametrize("together", TOGETHER)
def test_a_crash_in_a_subtask_only_restarts_the_task(app, together, place, is_awaited):
    events = []

    async def crash(is_first):
        if place == "step":
            await durable.astep("one", asyncio.sleep, 0)
        elif is_first and place == "thread":
            await asyncio.to_thread(sandbox.kill)
        elif is_first:
            sandbox.kill()

    async def sibling(is_first):
        try:
            await asyncio.sleep(3600 * is_first)
        finally:
            events.append("sibling ended")

    @app.task(durable=place == "step", on_failure=lambda *_: events.append("failed"))
    async def agent():
        is_first = not events
        events.append("started")
        await together(sibling(is_first), crash(is_first))
        events.append("finished")

    with Sandbox(app) as sandbox:
        if place == "step":
            sandbox.crash_at("after_record", agent, step="one")
        agent.delay()
        if is_awaited:
            asyncio.run(sandbox.adrain())
        else:
            sandbox.drain()
    assert [run.state for run in sandbox.ran] == ["CRASHED", "SUCCESS"]
    assert events == ["started", "sibling ended", "started", "sibling ended", "finished"]
