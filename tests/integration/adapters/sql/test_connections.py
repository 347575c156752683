"""Timeouts, poolers, credentials and the number of connections. The fault suite covers silence and failover."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import psycopg
import pytest
import sqlalchemy as sa

from celeriac import chord
from celeriac._core.model.message import Ack, ClaimRequest, Settlement
from celeriac.adapters.sql.deadlines import Timeout
from celeriac.exceptions import BackendUnavailable, BrokerMisconfigured, BrokerUnavailable, TimeoutError  # noqa: A004
from integration.adapters.sql.test_faults import end_connections, message
from support.databases import clean_url, variants, working
from support.servers.sql import sql
from support.waiting import SCALE, WAIT_S, eventually

pytestmark = pytest.mark.slow

_OTHERS = (
    "SELECT count(*) FROM pg_stat_activity "
    "WHERE datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
)


@contextmanager
def locked(url, table):
    """Hold the lock of a migration or of VACUUM FULL, and yield a function that makes a call on another thread."""
    with ThreadPoolExecutor() as pool, psycopg.connect(url) as connection:
        connection.execute(f"LOCK TABLE {table}")
        yield lambda call, *args, **kwargs: pool.submit(call, *args, **kwargs).result(WAIT_S)


def test_get_keeps_its_timeout_while_the_results_are_locked_and_a_longer_wait_outlasts_the_lock(
    postgres_server, make_app, opened
):
    url = postgres_server.new_database()
    app = make_app(url, broker_connection_timeout=3600)
    add = app.signature("add")
    results = [app.send_task("add"), app.AsyncResult("sent-elsewhere"), chord([add, add], add).delay()]
    impatient = make_app(url, broker_connection_timeout=0.3 * SCALE).send_task("add")
    assert [each.state for each in (*results, impatient)] == ["PENDING"] * 4
    with ThreadPoolExecutor() as pool:
        with locked(url, "celery_taskmeta"):
            longer = pool.submit(impatient.get, WAIT_S)
            for waiting in [pool.submit(each.get, 0.1) for each in results]:
                assert isinstance(waiting.exception(WAIT_S), TimeoutError)
        app.backend.store_result(impatient.id, 3, "SUCCESS")
        assert longer.result(WAIT_S) == 3


@pytest.mark.proof
def test_a_wait_without_a_timeout_ends_after_a_long_outage(postgres_server, make_app):
    url = postgres_server.new_database()
    result = make_app(url).send_task("add")
    with locked(url, "celery_taskmeta") as call, pytest.raises(BackendUnavailable, match="lock"):
        call(result.get)


def test_sends_to_a_locked_table_do_not_pile_up_on_the_server(postgres_server, opened):
    """PostgreSQL 15 does not notice that a client has left while its statement waits for a lock."""
    url = postgres_server.new_database()
    broker = opened(url, connect_timeout_s=0.3 * SCALE)
    unsure = set()
    with locked(url, "celeriac.celeriac_message") as call:
        for name in "abc":
            with pytest.raises(BrokerUnavailable, match="lock") as raised:
                call(broker.publish, [message(name)])
            unsure |= {name} if raised.value.maybe_sent else set()
        assert len(unsure) <= 1
        eventually(lambda: sql(url, f"{_OTHERS} AND wait_event_type = 'Lock'")[0][0] <= 1)
    assert {each.message.id for each in opened(url).admin.peek("q", 9)} <= unsure


@pytest.mark.never_rerun
@pytest.mark.parametrize("name", variants("mariadb", "psycopg2"))
def test_a_slow_statement_gets_more_time_when_it_is_repeated(request, tmp_path, opened, name):
    db = opened(clean_url(request, name, tmp_path)).database
    sleep = "sleep" if name == "mariadb" else "pg_sleep"

    def slow(conn, seconds=1):
        return conn.exec_driver_sql(f"SELECT {sleep}({seconds})").all()

    def repeat():
        with suppress(BrokerUnavailable):
            return db.read(slow, timeout=Timeout(0.3 * SCALE, 60))

    with pytest.raises(BrokerUnavailable, match=r"has not answered .* raise broker_connection_timeout"):
        db.read(slow, 3600, timeout=Timeout(0.3 * SCALE, 60))
    eventually(repeat)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the bytes of a socket")
def test_a_call_may_outlast_the_timeout_while_the_server_answers(postgres_server, opened):
    def talk(conn, until):
        while time.monotonic() < until:
            conn.exec_driver_sql("SELECT pg_sleep(0.01)")

    opened(postgres_server.new_schema()).database.write(talk, time.monotonic() + 1.5 * SCALE, timeout=Timeout(SCALE))


@pytest.mark.never_rerun
@pytest.mark.parametrize("name", variants("mariadb", "psycopg2"))
def test_a_send_on_a_connection_that_the_server_has_just_closed_is_stored_once(request, tmp_path, opened, name):
    url = clean_url(request, name, tmp_path)
    broker = opened(url)
    broker.publish([message("a")])
    end_connections(url.replace("+psycopg2", ""))
    broker.publish([message("b")])
    assert [each.message.id for each in broker.admin.peek("q", 9)] == ["a", "b"]


def test_a_call_that_overlaps_close_leaves_no_connection_open(postgres_server, opened):
    broker = opened(postgres_server.new_schema())
    connections = []

    def close_broker(connection, *_):
        connections.append(connection)
        broker.close()

    sa.event.listen(broker.database.check_open(), "checkin", close_broker, once=True)
    broker.publish([message()])
    assert [each.closed for each in connections] == [True]


@pytest.mark.parametrize("source", ["credential_provider", "passfile"])
def test_a_rotated_password_is_used_for_the_next_connection(postgres_server, opened, tmp_path, source):
    url, passfile = postgres_server.new_database(), tmp_path / "pgpass"
    passfile.touch(0o600)

    class Vault:
        def get_credentials(self):
            return "rotated", passfile.read_text().rpartition(":")[2]

    sql(url, "DROP USER IF EXISTS rotated")
    sql(url, "CREATE USER rotated SUPERUSER PASSWORD 'first'")
    passfile.write_text("*:*:*:*:first")
    options = {source: Vault} if source == "credential_provider" else {"connect_args": {source: str(passfile)}}
    broker = opened(url.replace("test@", "rotated@"), **options)
    try:
        sql(url, "ALTER USER rotated PASSWORD 'second'")
        end_connections(url)
        with pytest.raises(BrokerMisconfigured, match="password"):
            broker.publish([message()])
        passfile.write_text("*:*:*:*:second")
        broker.publish([message()])
    finally:
        sql(url, "DROP OWNED BY rotated CASCADE")


def test_an_idle_worker_holds_three_connections_and_a_child_that_sends_and_reports_one(
    postgres_server, make_app, tmp_path
):
    url = postgres_server.new_database()

    def run(name, *args):
        app = make_app(url)
        for _ in range(6):
            app.send_task(name, args).get(WAIT_S)
        assert app.control.ping(timeout=WAIT_S, limit=1)
        app.close()

    def has_at_most(count):
        return all(sql(url, _OTHERS)[0][0] <= count for _ in range(10))

    with working(tmp_path, url):
        run("add", 1, 2)
        eventually(lambda: has_at_most(3))
        run("send_and_report")
        eventually(lambda: has_at_most(3 + 2))


@pytest.mark.never_rerun
def test_the_statements_of_a_task_are_compiled_once(postgres_server, opened):
    broker, compiled = opened(postgres_server.new_schema()), []

    def note(_conn, _cursor, statement, _parameters, context, _is_many):
        if context.cache_hit is context.dialect.NO_CACHE_KEY and "celeriac_message" in statement:
            compiled.append(statement)

    sa.event.listen(broker.database.check_open(), "before_cursor_execute", note)
    broker.publish([message("a"), message("b"), message("c")])
    (first,) = broker.take(["q", "other"], 1, 0)
    rest = broker.settle([Settlement(first.receipt, Ack())], ClaimRequest(("q",), 2)).deliveries
    broker.settle([Settlement(each.receipt, Ack()) for each in rest], ClaimRequest(("q",), 2))
    broker.extend([], 60)
    broker.sweep()
    assert compiled == []


def test_a_query_at_import_leaves_no_thread_that_keeps_a_worker_from_forking(postgres_server):
    program = (
        "import sys, threading; from celeriac import Celeriac; from celeriac._core.system.fork import before_worker_fork;"
        "app = Celeriac(broker=sys.argv[1]); app.send_task('add').state; before_worker_fork();"
        "assert threading.active_count() == 1, threading.enumerate()"
    )
    subprocess.run([sys.executable, "-c", program, postgres_server.new_schema()], check=True)


@pytest.mark.never_rerun
@pytest.mark.proof
def test_a_pause_of_pgbouncer_beyond_the_lease_repeats_no_task(pgbouncer_server, make_app, tmp_path):
    url = pgbouncer_server.new_database()
    console = psycopg.connect(
        f"{url.rpartition('/')[0]}/pgbouncer", autocommit=True, cursor_factory=psycopg.ClientCursor
    )
    (other := tmp_path / "other").mkdir()
    with console, working(tmp_path, url) as worker, working(other, url):
        result = make_app(url).send_task("hold", (str(tmp_path / "go"),))
        pid = eventually(lambda: result.state == "HOLDING" and result.info["pid"])
        console.execute("PAUSE")
        time.sleep(14)
        console.execute("RESUME")
        time.sleep(10)
        (tmp_path / "go").touch()
        assert result.get(WAIT_S) == pid
        assert "has not answered" in worker.output()
