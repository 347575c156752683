"""cauli: Redis streams. The worker is a Rust program that embeds Python."""

from __future__ import annotations

from cauli import AsyncCauli

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

app = AsyncCauli(redis_url=STORE)
TASKS = {
    name: app.task(function, name=name, store_result=is_stored)
    for name, (function, is_stored) in work.COROUTINES_AND_ONE_FUNCTION.items()
}


def send(name, x):
    return TASKS[name].delay(x)


async def asend(name, x):
    await TASKS[name].adelay(x)


def bulk(name, xs):
    app.enqueue_many([(TASKS[name], (x,)) for x in xs])


def trip(name, x):
    send(name, x).get(timeout=60, poll_interval=0.001)


CALLS = make_calls(TASKS, send=send, asend=asend, bulk=bulk, trip=trip, usual=send)
