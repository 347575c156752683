"""The floor on PostgreSQL: one process that claims, runs and acknowledges. The claims of a killed loop stay in the store."""

from __future__ import annotations

import select
import uuid

import psycopg
from msgspec.json import decode, encode

from bench.field import work
from bench.field.calls import make_calls
from bench.ordinary.work import STORE

_PLANNER = "-c enable_seqscan=off -c enable_bitmapscan=off -c jit=off -c plan_cache_mode=force_generic_plan"
_SEND = "WITH sent AS (INSERT INTO q (data) SELECT {}) SELECT pg_notify('q', '')"
_CLAIM = """UPDATE q SET held_until = now() + interval '60 s' WHERE id = ANY (ARRAY(
    SELECT id FROM q WHERE held_until IS NULL ORDER BY id LIMIT 100 FOR UPDATE SKIP LOCKED)) RETURNING id, data"""
_SETTLE = """WITH settled AS (DELETE FROM q WHERE id = ANY (%b::bigint[])),
    stored AS (INSERT INTO r SELECT * FROM unnest(%b::text[], %b::bytea[])) """
link = psycopg.connect(STORE, autocommit=True, prepare_threshold=0, options=_PLANNER)


def prepare():
    link.execute("CREATE TABLE q (id bigserial PRIMARY KEY, held_until timestamptz, data bytea)")
    link.execute("CREATE INDEX ready ON q (id) WHERE held_until IS NULL")
    link.execute("CREATE TABLE r (id text PRIMARY KEY, data bytea)")


def send(name, x):
    link.execute(_SEND.format("%b"), [encode((str(uuid.uuid4()), name, x))])


def bulk(name, xs):
    link.execute(_SEND.format("unnest(%b::bytea[])"), [[encode((str(uuid.uuid4()), name, x)) for x in xs]])


def run(rows):
    """Run the claimed rows, settle them, and return the next ones."""
    results = {}
    for _, data in rows:
        task_id, name, x = decode(data)
        function, is_stored = work.FUNCTIONS[name]
        value = function(x)
        if is_stored:
            results[task_id] = encode(value)

    values = [[key for key, _ in rows], list(results), list(results.values())]
    return link.execute(_SETTLE + _CLAIM, values, binary=True).fetchall()


def serve():
    notifications = []
    link.add_notify_handler(notifications.append)
    link.execute("LISTEN q")

    while True:
        notifications.clear()
        rows = link.execute(_CLAIM, binary=True).fetchall()
        while rows:
            rows = run(rows)
        if not notifications:
            select.select([link.fileno()], [], [])


CALLS = make_calls(work.FUNCTIONS, send=send, bulk=bulk)

if __name__ == "__main__":
    serve()
