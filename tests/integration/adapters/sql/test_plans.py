"""PostgreSQL plans each recurring statement once. That plan suits tables of any size, and its settings reach nothing else."""

import json
import time
from contextlib import ExitStack

import pytest
import sqlalchemy as sa
from msgspec.structs import replace

from celeriac._core.model.ids import random_id
from celeriac._core.model.message import ClaimRequest, Requeue, Settlement
from celeriac._core.model.workflows.chords import ChordHeader, HeaderResult
from celeriac.adapters.sql import schema
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.database import BATCH_ROWS
from integration.adapters.sql.test_faults import message
from integration.adapters.sql.test_pipelines import finished
from support.servers.sql import Pgpool, sql
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow

QUEUES = ("q", *(f"empty{number}" for number in range(20)))
ROWS = 3000
CHANGED_SETTINGS = """
SELECT name FROM pg_settings WHERE setting <> reset_val AND (category ~ 'Query Tuning' OR name = 'synchronous_commit')
"""
EXPLAINED = "-c session_preload_libraries=auto_explain -c auto_explain.log_analyze=on -c auto_explain.log_format=json"


def work(broker, backend):
    """Run the recurring statements of a worker and a client."""
    broker.wakeups.listen(QUEUES)
    kinds = [{}, {"lane": "fair"}, {"lane": "ordered", "ordered": True}, {}]
    for fields, queues in zip(kinds, (QUEUES, QUEUES[:2], QUEUES[:1], QUEUES[:1]), strict=True):
        broker.publish([replace(message(random_id()), eta_at=time.time() + 0.01, **fields)])
        (taken,) = broker.take(queues, 1, WAIT_S)
        assert not broker.extend([taken.receipt], 600)
        (taken,) = broker.settle([Settlement(taken.receipt, Requeue())], ClaimRequest(queues, 1)).deliveries
        broker.settle([finished(taken)])
    broker.wakeups.probe()
    key = random_id()
    broker.admin.cancel([key], 600)
    backend.read([key])
    backend.read([key, "other"])
    backend.kv.add_if_absent(key, b"1", 600)
    backend.kv.compare_and_set(key, b"1", b"2", 600)
    backend.kv.compare_and_set(key, b"2", b"3", 1e7)
    assert backend.kv.get_many([key]) == [b"3"]
    backend.chords.register_chords([ChordHeader(key, 2)])
    backend.chords.add_result(HeaderResult(key, "first", 0, b"1"))
    assert backend.chords.add_result(HeaderResult(key, "second", 1, b"1"))


def fill(url, count):
    """Add so many rows to each table that can grow, and so many messages in each state but the claimed one."""
    rows = (
        f"FROM (SELECT gen_random_uuid()::text AS name, 1e10 + n AS later FROM generate_series(1, {count}) n) AS made"
    )
    messages = "celeriac_message (state, queue, precedence, due_at, lane, lane_rank, task_id, task, data)"
    inserts = [
        f"{messages} SELECT {schema.READY}, 'long', 9, NULL, NULL, NULL, name, 'add', ''",
        f"{messages} SELECT {schema.IN_LANE}, 'long', 9, NULL, 'a', {schema.UNORDERED}, name, 'add', ''",
        *(
            f"{messages} SELECT {state}, 'q', 9, later, NULL, NULL, name, 'add', ''"
            for state in (schema.DELAYED, schema.PARKED, schema.FAILED)
        ),
        "celeriac_kv SELECT name::bytea, '', later",
        "celeriac_cancellation SELECT name, 0, 0, later",
        "celeriac_chord SELECT name, 2, 0, 0, NULL, NULL, later",
        "celeriac_chord_part SELECT name, name, 0",
        "celery_taskmeta (id, task_id, date_done) SELECT nextval('task_id_sequence'), name, now()",
    ]
    sql(url, "; ".join(f"INSERT INTO {each} {rows}" for each in inserts))


def plans_of_work(broker, backend):
    """Return the plans by which the server runs the prepared statements of `work`, with their counts of rows."""
    notices = []

    def explain(conn):
        conn.connection.driver_connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        conn.exec_driver_sql("SET auto_explain.log_level = notice; SET auto_explain.log_min_duration = 0")
        return set(conn.scalars(sa.text("SELECT statement FROM pg_prepared_statements")))

    prepared = broker.database.read(explain)
    work(broker, backend)
    plans = [json.loads(notice.partition("plan:")[2]) for notice in notices]
    return [plan for plan in plans if plan["Query Text"] in prepared]


def most_rows(step):
    """Return the largest number of rows that a step of a plan, or one below it, has read."""
    rows = (step["Actual Rows"] + step.get("Rows Removed by Filter", 0)) * step["Actual Loops"]
    return max([rows, *map(most_rows, step.get("Plans", ()))])


@pytest.mark.parametrize("analyzed_rows", [0, *(pytest.param(n, marks=pytest.mark.proof) for n in (None, 1, 30, ROWS))])
def test_a_plan_reads_few_rows_after_its_tables_have_grown(postgres_server, opened, analyzed_rows):
    url = postgres_server.new_database()
    broker = opened(url, connect_args={"options": EXPLAINED})
    backend = opened(url, SqlBackend, connect_args={"options": EXPLAINED})
    if analyzed_rows is not None:
        fill(url, analyzed_rows)
        sql(url, "VACUUM ANALYZE")
    work(broker, backend)
    fill(url, ROWS)
    plans = plans_of_work(broker, backend)
    assert len({plan["Query Text"] for plan in plans}) > 20
    assert {plan["Query Text"] for plan in plans if most_rows(plan["Plan"]) > BATCH_ROWS} == set()
    planned_anew = (
        "SELECT statement FROM pg_prepared_statements WHERE custom_plans > 0 AND statement ~ '(FROM|UPDATE) celer'"
    )
    assert broker.database.read(lambda conn: conn.exec_driver_sql(planned_anew).all()) == []


@pytest.mark.parametrize("way", ["direct", "pgbouncer", "pgpool"])
def test_no_setting_outlasts_its_transaction(request, postgres_server, opened, way):
    """Counts and listings use the same connection, and a pooler gives the server's session to the user's programs."""

    def changed_settings(conn):
        return conn.exec_driver_sql(CHANGED_SETTINGS).all()

    with ExitStack() as stack:
        server = request.getfixturevalue("pgbouncer_server") if way == "pgbouncer" else postgres_server
        url = (stack.enter_context(Pgpool(server)) if way == "pgpool" else server).new_database()
        broker = opened(url)
        backend = opened(url, SqlBackend)
        stack.callback(broker.close)
        stack.callback(backend.close)
        work(broker, backend)
        assert broker.database.pool.generation == 0  # a failure would have replaced the connections
        assert broker.database.read(changed_settings) == []
        assert broker.database.write(changed_settings) == []
        assert sql(url, CHANGED_SETTINGS) == []

        atomic = broker.transactions.task_transaction()
        atomic.begin(None)
        broker.transactions.publish_in(atomic.connection, [message()])
        assert changed_settings(atomic.connection) == []
        atomic.commit()


def test_prepared_statements_can_be_turned_off(postgres_server, opened):
    url = postgres_server.new_schema()
    options = {"connect_args": {"prepare_threshold": None}}
    broker = opened(url, **options)
    work(broker, opened(url, SqlBackend, **options))
    assert not broker.database.read(lambda conn: conn.scalar(sa.text("SELECT count(*) FROM pg_prepared_statements")))
