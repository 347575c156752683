"""Oban's free edition on uvloop. A result is a record in the job's row."""

from __future__ import annotations

import asyncio

from oban import Oban, Record, worker

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

clients = []


def declare(name, function, is_stored):
    async def process(self, job):
        value = await function(job.args["x"])
        return Record(value) if is_stored else None

    # Oban finds a class by its module and name, which must be the same in the client and the worker.
    kind = type(name, (), {"process": process, "__module__": "bench.field.on_oban"})
    globals()[name] = worker(queue="default")(kind)
    return globals()[name]


TASKS = {name: declare(name, function, is_stored) for name, (function, is_stored) in work.COROUTINES.items()}


async def startup():
    from oban.schema import install  # here, so that it does not count in the worker's start

    pool = await Oban.create_pool(STORE)
    await install(pool)
    clients.append(Oban(pool=pool))


async def asend(name, x):
    await clients[0].enqueue(TASKS[name].new({"x": x}))


async def bulk(name, xs):
    await clients[0].enqueue_many([TASKS[name].new({"x": x}) for x in xs])


async def serve():
    async with Oban(pool=await Oban.create_pool(STORE), queues={"default": work.SLOTS}):
        await asyncio.Event().wait()


CALLS = make_calls(TASKS, asend=asend, bulk=bulk)

if __name__ == "__main__":
    import uvloop

    uvloop.run(serve())
