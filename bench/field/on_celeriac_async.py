"""Celeriac with its defaults, and coroutines."""

from __future__ import annotations

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE
from celeriac import Celeriac

app = Celeriac("field", broker=STORE, backend=STORE)
TASKS = {
    name: app.task(function, name=name, ignore_result=not is_stored)
    for name, (function, is_stored) in work.COROUTINES.items()
}


async def asend(name, x):
    return await TASKS[name].adelay(x)


async def bulk(name, xs):
    await TASKS[name].adelay_many([(x,) for x in xs])


async def batch(name, xs):
    async with app.batch():
        for x in xs:
            await TASKS[name].adelay(x)


async def trip(name, x):
    await (await asend(name, x)).aget(timeout=60)


# A baseline may be older than `adelay_many`.
CALLS = make_calls(TASKS, asend=asend, bulk=bulk if hasattr(app.Task, "adelay_many") else batch, trip=trip)
