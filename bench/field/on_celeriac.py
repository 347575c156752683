"""Celeriac with its defaults, and plain functions."""

from __future__ import annotations

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE
from celeriac import Celeriac

app = Celeriac("field", broker=STORE, backend=STORE)
TASKS = {
    name: app.task(function, name=name, ignore_result=not is_stored)
    for name, (function, is_stored) in work.FUNCTIONS.items()
}


def send(name, x):
    return TASKS[name].delay(x)


def bulk(name, xs):
    TASKS[name].delay_many([(x,) for x in xs])


def batch(name, xs):
    with app.batch():
        for x in xs:
            TASKS[name].delay(x)


def trip(name, x):
    send(name, x).get(timeout=60)


# A baseline may be older than `delay_many`.
CALLS = make_calls(TASKS, send=send, bulk=bulk if hasattr(app.Task, "delay_many") else batch, trip=trip)
