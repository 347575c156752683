"""A server on which commits wait for a replica, or statements for a lock. The fault suite has the plainest case."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import sqlalchemy as sa

from celeriac.adapters.sql import schema
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.exceptions import BackendUnavailable, BrokerUnavailable
from celeriac_conformance.proxy import FaultyProxy
from integration.adapters.sql.test_failover import succeeds, through
from integration.adapters.sql.test_faults import message
from support.databases import clean_url, variants, working
from support.servers.sql import MariaDbServer, PostgresServer, sql
from support.waiting import SCALE, WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]

TIMEOUT_S = 0.5 * SCALE
_WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
_SESSIONS_ON_MYSQL = "SELECT count(*) FROM information_schema.processlist WHERE db = database() AND command = 'Query'"


def waiting_commits(server):
    return sql(server.root, _WAITING)[0][0]


def await_stall(server):
    """Wait until a commit has waited for long enough to count as stalled."""
    eventually(lambda: sql(server.root, f"{_WAITING} AND query_start < now() - interval '1 s'")[0][0])


def refusal(broker, name):
    with pytest.raises(BrokerUnavailable) as raised:
        broker.publish([message(name)])
    return raised.value


def stored(broker):
    return [each.message.id for each in broker.admin.peek("q", 9)]


@contextmanager
def stalled_commit(server, url):
    """Take the standby away, and leave a commit of the application waiting for it."""
    with ThreadPoolExecutor(1) as thread, server.without_standby():
        thread.submit(sql, url, "CREATE TABLE orders ()")
        await_stall(server)
        yield


@pytest.mark.parametrize("way", variants("pgbouncer", "psycopg2"))
def test_only_the_first_send_without_a_standby_is_in_doubt_and_stays_on_the_server(
    request, postgres_server, opened, tmp_path, way
):
    url = clean_url(request, way, tmp_path)
    broker = opened(url, connect_timeout_s=TIMEOUT_S)
    with postgres_server.without_standby():
        assert refusal(broker, "in doubt").maybe_sent
        await_stall(postgres_server)

        # With a pool of its own, as another process has.
        newcomer = opened(url, connect_timeout_s=TIMEOUT_S, pool_size=1)
        for error in (refusal(broker, "later"), refusal(newcomer, "of a newcomer")):
            assert not error.maybe_sent
            assert "synchronous standbys" in str(error)

        assert waiting_commits(postgres_server) == 1
        assert stored(broker) == [], "a task that no standby has is not visible"

    eventually(lambda: not waiting_commits(postgres_server))
    broker.publish([message("after")])
    assert stored(broker) == ["in doubt", "after"]


def test_a_send_goes_on_when_the_standby_returns_within_its_timeout(postgres_server, opened):
    url = postgres_server.new_database_with_tables()
    is_polling = "SELECT FROM pg_stat_activity WHERE query LIKE '%pg_stat_get_activity%' AND pid <> pg_backend_pid()"
    with ThreadPoolExecutor(1) as thread:
        with stalled_commit(postgres_server, url):
            broker = opened(url, connect_timeout_s=WAIT_S)
            sent = thread.submit(broker.publish, [message()])
            eventually(lambda: sql(url, f"{is_polling} AND datname = current_database()"))
        sent.result(WAIT_S)
    assert stored(broker) == ["a"]


def test_a_session_that_does_not_wait_for_standbys_writes_during_a_stall(postgres_server, opened):
    url = postgres_server.new_database_with_tables()
    with stalled_commit(postgres_server, url):
        opened(url, connect_args={"options": "-c synchronous_commit=local"}).publish([message()])


def test_a_user_who_may_not_list_sessions_can_write(postgres_server, opened):
    url = postgres_server.new_database()
    name = url.rpartition("/")[2]
    sql(url, f"CREATE USER {name}")
    sql(url, f"ALTER DATABASE {name} OWNER TO {name}")
    sql(url, "REVOKE EXECUTE ON FUNCTION pg_stat_get_activity FROM PUBLIC")
    broker = opened(url.replace("test@", f"{name}@"))
    broker.publish([message()])
    assert stored(broker) == ["a"]


_DJANGO = """
import asyncio, sys
from django.conf import settings

name, port = sys.argv[1:]
database = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "USER": name, "HOST": "127.0.0.1", "PORT": port}
settings.configure(DATABASES={"default": {**database, "OPTIONS": {"assume_role": name + "_owner"}}})

from celeriac import Celeriac
from celeriac.exceptions import BrokerUnavailable

app = Celeriac(broker="django://", broker_transport_options={"create_tables": True}, broker_connection_timeout=2)
ping = app.task(name="ping", ignore_result=True)(lambda: None)
for way in sys.stdin:
    try:
        asyncio.run(ping.adelay()) if "await" in way else ping.delay()
        print("sent", flush=True)
    except BrokerUnavailable as exc:
        print("in doubt" if exc.maybe_sent else "refused", flush=True)
"""


def test_plain_and_awaited_sends_of_django_with_an_assumed_role_leave_one_session(postgres_server):
    url = postgres_server.new_database()
    name = url.rpartition("/")[2]
    sql(url, f"CREATE USER {name}; CREATE ROLE {name}_owner ROLE {name}; GRANT ALL ON SCHEMA public TO {name}_owner")
    command = [sys.executable, "-c", _DJANGO, name, str(postgres_server.port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as site:

        def send(way):
            print(way, file=site.stdin, flush=True)
            return site.stdout.readline().strip()

        eventually(lambda: send("call") == "sent")
        with postgres_server.without_standby():
            assert [send(way) for way in ("await", "call", "await")] == ["in doubt", "refused", "refused"]
            assert waiting_commits(postgres_server) == 1


@pytest.mark.proof
def test_a_worker_leaves_few_sessions_without_a_standby_and_runs_each_task_once(postgres_server, make_app, tmp_path):
    url = postgres_server.new_database()
    with working(tmp_path, url) as worker:
        held = make_app(url).send_task("hold", (str(tmp_path / "go"),))
        pid = eventually(lambda: held.state == "HOLDING" and held.info["pid"])
        with postgres_server.without_standby():
            (tmp_path / "go").touch()
            eventually(lambda: "synchronous standbys" in worker.output(), 60)
            assert waiting_commits(postgres_server) <= 4
        assert held.get(WAIT_S) == pid
        assert make_app(url).send_task("add", (1, 2)).get(WAIT_S) == 3


@pytest.mark.proof
def test_a_primary_whose_standby_was_promoted_is_left(postgres_server, opened):
    url = postgres_server.new_database_with_tables()
    with PostgresServer() as old, FaultyProxy(("127.0.0.1", postgres_server.port)) as promoted:
        sql(old.root, f"CREATE DATABASE {url.rpartition('/')[2]}")
        opened(through(url, old.port))
        promoted.refuse()
        with stalled_commit(old, old.root):
            broker = opened(through(url, old.port, promoted.port), connect_timeout_s=TIMEOUT_S)
            assert "synchronous standbys" in str(refusal(broker, "before"))
            promoted.heal()
            eventually(lambda: succeeds(broker.publish, [message("after")]))
    assert stored(opened(url)) == ["after"]


@pytest.mark.proof
@pytest.mark.parametrize("wait_point", ["AFTER_COMMIT", "AFTER_SYNC"])
def test_only_the_first_send_without_a_semi_synchronous_replica_stays_on_the_server(opened, wait_point):
    options = ["--log-bin", "--rpl-semi-sync-master-timeout=600000", f"--rpl-semi-sync-master-wait-point={wait_point}"]
    with MariaDbServer(options=options) as server:
        url = server.new_database()
        broker = opened(url, connect_timeout_s=2 * TIMEOUT_S)
        sql(url, "SET GLOBAL rpl_semi_sync_master_enabled = ON")
        assert [refusal(broker, name).maybe_sent for name in "abc"] == [True, False, False]
        assert sql(url, f"{_SESSIONS_ON_MYSQL} AND id <> connection_id()") == [(1,)]


@pytest.mark.proof
def test_writes_to_a_locked_row_do_not_pile_up_on_mariadb(mariadb_server, opened):
    url = mariadb_server.new_database()
    backend = opened(url, SqlBackend, connect_timeout_s=TIMEOUT_S)
    backend.kv.set("key", b"", None)
    lock = sa.select(schema.kv).with_for_update()
    with sa.create_engine(backend.database.url, poolclass=sa.NullPool).begin() as conn:
        conn.execute(lock)
        for _ in range(4):
            with pytest.raises(BackendUnavailable):
                backend.database.write(lambda own: own.execute(lock), timeout=backend.database.fixed_timeout)
        eventually(lambda: sql(url, f"{_SESSIONS_ON_MYSQL} AND id <> connection_id()")[0][0] <= 1, 5)
