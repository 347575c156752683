"""ArdiQ: Redis streams, with the loop and the requests in Rust. A whole app keeps or drops results, so there are two."""

from __future__ import annotations

import asyncio

from ardiq import Ardiq

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

APPS = {
    True: Ardiq(STORE, "stored", concurrency=work.SLOTS, result_ttl_ms=300_000),
    False: Ardiq(STORE, "dropped", concurrency=work.SLOTS, result_ttl_ms=0),
}
TASKS = {
    name: APPS[is_stored].task(function, name=name)
    for name, (function, is_stored) in work.COROUTINES_AND_ONE_FUNCTION.items()
}


async def asend(name, x):
    return await TASKS[name].enqueue(x)


async def bulk(name, xs):
    await TASKS[name].app.enqueue_many([TASKS[name].prepare(x) for x in xs])


async def trip(name, x):
    job = await asend(name, x)
    assert (await job.result(timeout=60)).success


async def serve():
    await asyncio.gather(*(app.run() for app in APPS.values()))


CALLS = make_calls(TASKS, asend=asend, bulk=bulk, trip=trip)

if __name__ == "__main__":
    asyncio.run(serve())
