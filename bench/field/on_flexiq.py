"""FlexiQ: SQLite or PostgreSQL, with the engine in Rust. It always keeps a finished job with its result."""

from __future__ import annotations

from flexiq import Queue

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

if STORE.startswith("sqlite"):
    where = {"db_path": STORE.removeprefix("sqlite:///")}
else:
    where = {"backend": "postgres", "db_url": STORE}

app = Queue(**where, workers=16, async_concurrency=work.SLOTS, scheduler_batch_size=16)
TASKS = {name: app.task(name=name)(function) for name, (function, _) in work.FUNCTIONS.items()}
TASKS["wait"] = app.task(name="wait")(work.wait)


def send(name, x):
    return TASKS[name].delay(x)


async def asend(name, x):
    await app.aenqueue(task_name=name, args=(x,))


def bulk(name, xs):
    app.enqueue_many(name, [(x,) for x in xs])


def trip(name, x):
    send(name, x).result(timeout=60, poll_interval=0.001, max_poll_interval=0.001)


CALLS = make_calls(TASKS, send=send, asend=asend, bulk=bulk, trip=trip, usual=send)
