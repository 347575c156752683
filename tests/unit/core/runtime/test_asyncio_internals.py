"""The private attributes of asyncio still mean what Celeriac takes them to mean."""

import asyncio
import sys
from contextlib import closing
from contextvars import ContextVar

import anyio
import pytest

from celeriac._core.runtime import asyncio_internals as internals

LONG_S = 3600
from_python_3_11 = pytest.mark.skipif(sys.version_info < (3, 11), reason="asyncio has this from Python 3.11 on")


def innermost_frame(coroutine):
    while hasattr(coroutine.cr_await, "cr_frame"):
        coroutine = coroutine.cr_await
    return coroutine.cr_frame


@pytest.mark.parametrize(
    "wait",
    [lambda task: task, asyncio.gather, lambda task: asyncio.wait_for(task, LONG_S)],
    ids=["await", "gather", "wait_for"],
)
def test_a_task_and_its_waiter_lead_to_each_other(wait):
    role = ContextVar("role")

    async def wait_on(task):
        role.set("waiter")
        await wait(task)

    async def main():
        sleeper = asyncio.create_task(asyncio.sleep(LONG_S))
        waiter = asyncio.create_task(wait_on(sleeper))
        await asyncio.sleep(0)
        assert internals.awaited_tasks(waiter, innermost_frame(waiter.get_coro())) == [sleeper]
        assert [context[role] for _, context in internals.done_callbacks(sleeper)] == ["waiter"]

    asyncio.run(main())


@from_python_3_11
def test_the_timeouts_of_asyncio_are_recognized():
    async def main():
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(LONG_S), asyncio.TaskGroup() as group:
            member = group.create_task(asyncio.sleep(0))
            assert not internals.is_under_timeout(loop, member)
            assert internals.is_under_timeout(loop, asyncio.current_task())
        assert not internals.is_under_timeout(loop, asyncio.current_task())

    asyncio.run(main())


def test_the_timeouts_of_anyio_are_recognized():
    async def member():
        with anyio.fail_after(LONG_S):
            await asyncio.sleep(0)
            assert internals.is_under_timeout(asyncio.get_running_loop(), asyncio.current_task())

    async def main():
        async with anyio.create_task_group() as group:
            group.start_soon(member)

    asyncio.run(main())


def test_a_dropped_callback_does_not_run():
    calls = []
    with closing(asyncio.new_event_loop()) as loop:
        loop.call_soon(calls.append, "dropped")
        internals.drop_ready_callbacks(loop)
        loop.call_soon(calls.append, "later")
        loop.run_until_complete(asyncio.sleep(0))
    assert calls == ["later"]


def test_another_loop_can_run_while_one_is_hidden():
    async def main():
        task = asyncio.current_task()
        restore = internals.hide_running_loop()
        assert internals.hide_running_loop() is None
        with closing(asyncio.new_event_loop()) as other_loop:
            other_loop.run_until_complete(asyncio.sleep(0))
        restore()
        assert asyncio.current_task() is task

    asyncio.run(main())
