"""A PgBouncer that makes its clients wait, and notifications beside one. See "PAUSE" and "SHOW CLIENTS" in its manual."""

import asyncio
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg
import pytest

from celeriac.adapters.sql import poolers
from celeriac.exceptions import BrokerUnavailable
from celeriac_conformance.proxy import FaultyProxy
from integration.adapters.sql.test_failover import succeeds, through
from integration.adapters.sql.test_faults import message
from integration.adapters.sql.test_stalls import stored
from support.databases import variants, working
from support.servers.sql import PgBouncer, sql
from support.waiting import SCALE, WAIT_S, eventually, limit_s

pytestmark = pytest.mark.slow

TIMEOUT_S = 0.3 * SCALE
_LISTENING = "SELECT pid FROM pg_stat_activity WHERE query LIKE 'LISTEN%' AND datname = current_database()"


class Pooler:
    """A PgBouncer with one server connection, and a database with tables behind it."""

    def __init__(self, server, direct):
        self.server = server
        self.direct = direct
        self.url = through(direct, server.port)
        sql(self.url, "SELECT 1")  # it accepts logins by itself once it has seen the server's settings

    def admin(self, command):
        with psycopg.connect(through("/pgbouncer", self.server.port), autocommit=True) as console:
            cursor = psycopg.ClientCursor(console, row_factory=psycopg.rows.dict_row).execute(command)
            return cursor.fetchall() if cursor.description else []

    def waiting(self):
        """Return the number of clients that wait for a server connection, including those that have gone."""
        return sum(client["state"] == "waiting" for client in self.admin("SHOW CLIENTS"))

    @contextmanager
    def paused(self):
        self.admin("PAUSE")
        yield
        self.admin("RESUME")

    @contextmanager
    def busy(self):
        with psycopg.connect(self.url) as application:
            application.execute("SELECT 1")
            yield


@pytest.fixture
def pooler(postgres_server):
    with PgBouncer(postgres_server, default_pool_size=1) as server:
        yield Pooler(server, postgres_server.new_database_with_tables())


def fails_in_time(call, *args):
    began_at = time.monotonic()
    with pytest.raises(BrokerUnavailable, match="has not answered"):
        call(*args)
    assert time.monotonic() - began_at < limit_s(2 * TIMEOUT_S + 1)


@pytest.mark.parametrize("driver", variants("psycopg2", first="psycopg"))
@pytest.mark.parametrize("wait", ["paused", "busy"])
def test_many_threads_that_time_out_leave_two_connections(pooler, opened, wait, driver):
    pytest.importorskip(driver, reason="test_sql_older_releases.py runs this test with psycopg2")
    broker = opened(pooler.url.replace("postgresql:", f"postgresql+{driver}:"), connect_timeout_s=TIMEOUT_S)
    with getattr(pooler, wait)(), ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: fails_in_time(broker.publish, [message("early")]), range(24)))
        assert pooler.waiting() == 2, "the one that was open, and one greeting"

    eventually(lambda: succeeds(broker.publish, [message("after")]))
    assert stored(broker) in (["after"], ["early", "after"])


def test_plain_and_awaited_sends_of_an_app_that_has_never_connected_leave_one_connection(pooler, make_app):
    app = make_app(pooler.url, broker_connection_timeout=TIMEOUT_S, task_publish_retry=False)
    ping = app.task(name="ping")(lambda: None)
    with pooler.paused():
        for _ in range(2):
            fails_in_time(ping.delay)
            fails_in_time(lambda: asyncio.run(ping.adelay()))
        assert pooler.waiting() == 1


def test_calls_that_wait_for_the_greeting_of_another_go_on_with_its_answer(pooler, opened):
    with ThreadPoolExecutor(3) as threads:
        with pooler.paused():
            fails_in_time(lambda: opened(pooler.url, connect_timeout_s=TIMEOUT_S))
            patient = [threads.submit(opened, pooler.url, connect_timeout_s=WAIT_S, pool_size=n) for n in (1, 2, 3)]
            fails_in_time(lambda: opened(pooler.url, connect_timeout_s=TIMEOUT_S))
            assert pooler.waiting() == 1
        for each in patient:
            each.result(WAIT_S).publish([message()])


def test_a_restart_of_the_pooler_ends_the_wait(pooler, opened):
    broker = opened(pooler.url, connect_timeout_s=TIMEOUT_S)
    pooler.admin("PAUSE")
    for _ in range(2):
        fails_in_time(broker.publish, [message("early")])

    pooler.server.kill()
    pooler.server.start()
    eventually(lambda: succeeds(broker.publish, [message("after")]), 3)
    assert stored(broker) == ["after"]


def test_the_second_host_is_used_while_the_first_makes_its_clients_wait(pooler, postgres_server, opened):
    url = through(pooler.direct, pooler.server.port, postgres_server.port)
    with pooler.paused():
        broker = opened(url, connect_timeout_s=4 * TIMEOUT_S)
        for name in "abc":
            broker.database.pool.discard()
            broker.publish([message(name)])
        assert pooler.waiting() == 1
        assert stored(broker) == ["a", "b", "c"]


def test_an_address_that_has_moved_to_another_server_is_greeted_again(pooler, postgres_server, opened, monkeypatch):
    with FaultyProxy(("127.0.0.1", pooler.server.port)) as address, pooler.paused():
        url = through(pooler.direct, address.port)
        fails_in_time(lambda: opened(url, connect_timeout_s=TIMEOUT_S))
        address.target = ("127.0.0.1", postgres_server.port)
        fails_in_time(lambda: opened(url, connect_timeout_s=TIMEOUT_S))

        monkeypatch.setattr(poolers, "FIRST_REPEAT_S", TIMEOUT_S)
        opened(url).publish([message()])


def test_a_forked_child_does_not_wait_for_the_greeting_of_its_parent(pooler, opened):
    broker = opened(pooler.url, connect_timeout_s=TIMEOUT_S)
    broker.database.pool.discard()
    with pooler.paused():
        fails_in_time(broker.publish, [message("early")])
        if not (pid := os.fork()):
            try:
                opened(pooler.url, connect_timeout_s=20).publish([message("child")])
            finally:
                os._exit(0)
        eventually(lambda: pooler.waiting() == 2)

    os.waitpid(pid, 0)
    eventually(lambda: succeeds(broker.publish, [message("after")]))
    assert stored(broker) == ["child", "after"]


_SEND_AT_IMPORT = """
import contextlib, sys, threading
from celeriac import Celeriac
from celeriac._core.system.fork import before_worker_fork
from celeriac.exceptions import BrokerUnavailable

app = Celeriac(broker=sys.argv[1], broker_connection_timeout=1, task_publish_retry=False)
with contextlib.suppress(BrokerUnavailable):
    app.send_task("add")
assert "sql-connect" in [thread.name for thread in threading.enumerate()]
before_worker_fork()
assert threading.active_count() == 1, threading.enumerate()
"""


def test_a_greeting_from_the_import_does_not_keep_a_worker_from_forking(pooler):
    with pooler.paused():
        subprocess.run([sys.executable, "-c", _SEND_AT_IMPORT, pooler.url], check=True, timeout=WAIT_S)


@pytest.mark.proof
def test_a_worker_leaves_few_connections_and_stops_during_the_wait(pooler, tmp_path):
    with working(tmp_path, pooler.url) as worker, pooler.paused():
        time.sleep(25)
        assert "has not answered" in worker.output()
        assert pooler.waiting() <= 5
        assert worker.stop(within_s=20) == 0


# ---------------------------------------------------------------- notifications


def test_nothing_listens_through_a_pooler_unless_a_url_is_given_for_it(pooler, postgres_server, opened):
    assert opened(pooler.url).wakeups.listen(["q"]) is None
    assert sql(pooler.direct, _LISTENING) == []

    with PgBouncer(postgres_server, pool_mode="session") as sessions:
        broker = opened(pooler.url, listen_url=through(pooler.direct, sessions.port))
        assert broker.wakeups.listen(["q"]) is not None
        eventually(lambda: sql(pooler.direct, _LISTENING))
        assert not broker.take(["q"], 1, 0)

        opened(pooler.url).publish([message()])
        eventually(lambda: broker.wakeups.woken_queues() == {"q"})


_DJANGO = """
import sys
from django.conf import settings
from celeriac.adapters.sql.django import DjangoBroker

name, port, listen_url = sys.argv[1:]
database = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "USER": "test", "HOST": "127.0.0.1", "PORT": port}
settings.configure(DATABASES={"default": database})
broker = DjangoBroker("django://", {"create_tables": True, "listen_url": listen_url})
broker.open()
broker.wakeups.listen(["q"])
sys.stdin.read()
"""


def test_django_listens_at_the_given_url(pooler):
    name = pooler.direct.rpartition("/")[2]
    command = [sys.executable, "-c", _DJANGO, name, str(pooler.server.port), f"{pooler.direct}?application_name=given"]
    with subprocess.Popen(command, stdin=subprocess.PIPE):
        eventually(lambda: sql(pooler.direct, f"{_LISTENING} AND application_name = 'given'"))
