"""Awa: PostgreSQL, with the engine in Rust. It stores no results."""

from __future__ import annotations

import asyncio
from dataclasses import make_dataclass
from functools import cache

import awa

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

TASKS = {name: make_dataclass(name.title(), ["x"]) for name in work.COROUTINES_WITHOUT_RESULTS}
client = awa.AsyncClient(STORE)


@cache
def blocking_client():
    return awa.Client(STORE)


async def startup():
    await client.migrate()
    await client.install_queue_storage()


def send(name, x):
    blocking_client().insert(TASKS[name](x))


async def asend(name, x):
    await client.insert(TASKS[name](x))


async def bulk(name, xs):
    await client.enqueue_many_copy([TASKS[name](x) for x in xs])


def declare(name, function):
    @client.task(TASKS[name], queue="default")
    async def run(job):
        await function(job.args.x)


async def serve():
    for name, function in work.COROUTINES_WITHOUT_RESULTS.items():
        declare(name, function)
    await client.start([("default", work.SLOTS)])
    await asyncio.Event().wait()


CALLS = make_calls(TASKS, send=send, asend=asend, bulk=bulk)

if __name__ == "__main__":
    asyncio.run(serve())
