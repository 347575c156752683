"""PgQueuer on asyncpg and uvloop, with its durable tables. It stores no results, so a round trip waits for the status."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from datetime import timedelta
from types import SimpleNamespace

import asyncpg
from pgqueuer import AsyncpgDriver, PgQueuer, Queries

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

client = SimpleNamespace(queries=None, blocking=None, watcher=None)


def declare(queuer, name, function):
    @queuer.entrypoint(name)
    async def run(job):
        await function(json.loads(job.payload))


@asynccontextmanager
async def serve():
    queuer = PgQueuer(AsyncpgDriver(await asyncpg.connect(STORE)))
    for name, function in work.COROUTINES_WITHOUT_RESULTS.items():
        declare(queuer, name, function)
    yield queuer


async def startup():
    # These are imported here, so that they do not count in the worker's start.
    import psycopg
    from pgqueuer.adapters.drivers.psycopg import SyncPsycopgDriver
    from pgqueuer.adapters.persistence.queries import SyncQueries

    client.queries = Queries(AsyncpgDriver(await asyncpg.connect(STORE)))
    client.blocking = SyncQueries(SyncPsycopgDriver(psycopg.connect(STORE, autocommit=True)))
    await client.queries.install()


def send(name, x):
    client.blocking.enqueue(name, json.dumps(x).encode())


async def asend(name, x):
    return await client.queries.enqueue(name, json.dumps(x).encode())


async def bulk(name, xs):
    await client.queries.enqueue([name] * len(xs), [json.dumps(x).encode() for x in xs], [0] * len(xs))


async def trip(name, x):
    # The watcher listens from its first use on, so the round trips come after the rows that it would burden.
    if client.watcher is None:
        from pgqueuer.core.completion import CompletionWatcher

        client.watcher = await CompletionWatcher(queries=client.queries, debounce=timedelta(0)).__aenter__()

    (job_id,) = await asend(name, x)
    assert await client.watcher.wait_for(job_id) == "successful"


CALLS = make_calls(work.COROUTINES_WITHOUT_RESULTS, send=send, asend=asend, bulk=bulk, trip=trip)
