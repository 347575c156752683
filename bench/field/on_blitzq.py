"""BlitzQ in its reliable mode: Redis streams, in Python."""

from __future__ import annotations

from blitzq import Queue

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

app = Queue("default", redis_url=STORE, mode="reliable")
TASKS = {
    name: app.task(name=name, store_result=is_stored)(function)
    for name, (function, is_stored) in work.COROUTINES_AND_ONE_FUNCTION.items()
}


def send(name, x):
    TASKS[name].enqueue_sync(x)


async def asend(name, x):
    return await TASKS[name].enqueue(x)


async def bulk(name, xs):
    await TASKS[name].enqueue_many([(x,) for x in xs])


async def trip(name, x):
    await (await asend(name, x)).result(timeout=60)


CALLS = make_calls(TASKS, send=send, asend=asend, bulk=bulk, trip=trip)
