"""The asyncio tasks inside a step, and around it."""

import asyncio
import sys
from contextlib import suppress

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
