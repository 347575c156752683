"""streaQ: Redis streams, in Python, on uvloop."""

from __future__ import annotations

import asyncio

from streaq import Worker

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

app = Worker(redis_url=STORE, concurrency=work.SLOTS, anyio_kwargs={"use_uvloop": True})
TASKS = {
    name: app.task(name=name, silent=True, ttl=300 if is_stored else 0)(function)
    for name, (function, is_stored) in work.COROUTINES_AND_ONE_FUNCTION.items()
}
holders = []


async def startup():
    """Keep the app open in a task of its own, because its task group ends with the task that has entered it."""
    is_open = asyncio.Event()

    async def hold_open():
        async with app:
            is_open.set()
            await asyncio.Event().wait()

    holders.append(asyncio.create_task(hold_open()))
    await asyncio.wait_for(is_open.wait(), 60)


async def asend(name, x):
    return await TASKS[name].enqueue(x)


async def bulk(name, xs):
    await app.enqueue_many([TASKS[name].enqueue(x) for x in xs])


async def trip(name, x):
    job = await asend(name, x)
    assert (await job.result(timeout=60)).success


CALLS = make_calls(TASKS, asend=asend, bulk=bulk, trip=trip)
