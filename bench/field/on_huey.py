"""Huey, with acknowledgements on Redis. After a kill, a running task becomes a dead letter there, and is lost on SQLite."""

from __future__ import annotations

import huey

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

if STORE.startswith("sqlite"):
    app = huey.SqliteHuey(filename=STORE.removeprefix("sqlite:///"))
else:
    app = huey.RedisHuey(url=STORE, acks=True, lease_timeout=60, notify_result=True)


def declare(name, function, is_stored):
    @app.task(name=name)
    def run(x):
        value = function(x)
        return (value or 0) if is_stored else None  # Huey stores every result but None

    return run


TASKS = {name: declare(name, function, is_stored) for name, (function, is_stored) in work.FUNCTIONS.items()}


def send(name, x):
    return TASKS[name](x)


def trip(name, x):
    send(name, x).get(blocking=True, timeout=60, max_delay=0.001)


CALLS = make_calls(TASKS, send=send, trip=trip)
