"""Several PostgreSQL hosts, and the lost machine of a worker on MySQL. Proxies to one server stand for the hosts."""

import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest
import sqlalchemy as sa

from celeriac._core.model.message import Record
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sql.dialects import MYSQL_IDLE_S, parse_database_url
from celeriac.adapters.sql.hosts import hosts_in
from celeriac.exceptions import BackendUnavailable, BrokerMisconfigured, BrokerUnavailable
from celeriac_conformance.proxy import FaultyProxy
from integration.adapters.sql.test_faults import message
from support.databases import clean_url
from support.servers.ports import free_port
from support.servers.sql import PostgresServer, sql
from support.waiting import SCALE, WAIT_S, eventually

pytestmark = pytest.mark.slow

TIMEOUT_S = 1.0 * SCALE


@pytest.fixture
def proxies(postgres_server):
    with ExitStack() as stack:
        yield [stack.enter_context(FaultyProxy(("127.0.0.1", postgres_server.port))) for _ in range(2)]


def through(url, *ports):
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"postgresql://test@{hosts}/{url.rpartition('/')[2]}"


def succeeds(call, *args):
    with suppress(BrokerUnavailable, BackendUnavailable):
        call(*args)
        return True
    return False


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("postgresql://me:p,w@a:1,b:2/shop", ["a:1", "b:2"]),
        ("db+postgresql+psycopg://a,b:2/shop", ["a", "b:2"]),
        ("postgres://[::1]:1,[::2]/shop", ["[::1]:1", "[::2]"]),
        ("postgresql://%2Frun%2Fpg,b/shop", ["/run/pg", "b"]),
        ("postgresql://a,b/shop?port=7", ["a:7", "b:7"]),
        ("postgresql:///shop?host=a,b&port=1,2", ["a:1", "b:2"]),
        ("postgresql:///shop?host=a,b&port=7", ["a:7", "b:7"]),
        ("postgresql:///shop?host=a:1&host=b:2", ["a:1", "b:2"]),
        ("postgresql:///shop?hostaddr=10.0.0.1,10.0.0.2", ["10.0.0.1", "10.0.0.2"]),
    ],
)
def test_each_form_of_a_list_of_hosts_reaches_the_driver(url, expected):
    _, parsed = parse_database_url(url)
    _, arguments = parsed.get_dialect()().create_connect_args(parsed)
    assert [str(host) for host in hosts_in(arguments)] == expected
    assert arguments["dbname"] == "shop"


@pytest.mark.parametrize(
    ("url", "text"),
    [
        ("postgresql://a,b,c/shop?port=1,2", "3 hosts, but port lists 2"),
        ("postgresql://a:1,b:x/shop", "not a database URL"),
        ("postgresql://a,b/shop?target_session_attrs=prefer-standby", "cannot write"),
    ],
)
def test_an_unusable_list_of_hosts_is_refused(url, text, opened):
    with pytest.raises(BrokerMisconfigured, match=text):
        opened(url)


def test_the_error_gives_the_reason_of_each_host(postgres_url, proxies, opened):
    silent = proxies[0]
    silent.stall()
    closed = free_port()
    with pytest.raises(BrokerUnavailable, match=f"{silent.port}: no answer.*{closed}: Connection refused"):
        opened(through(postgres_url, silent.port, closed), connect_timeout_s=TIMEOUT_S / 2)


def test_a_refused_password_is_reported_although_another_host_is_down(postgres_server, opened):
    url = through(postgres_server.root, postgres_server.port, free_port()).replace("test@", "guarded:wrong@")
    with pytest.raises(BrokerMisconfigured, match="check the user name and password"):
        opened(url)


@pytest.mark.never_rerun
def test_a_new_process_passes_over_a_silent_host_and_does_not_try_it_again(postgres_server, proxies, opened):
    first, second = proxies
    url = through(postgres_server.new_schema(), first.port, second.port)
    first.stall()
    broker = opened(url, connect_timeout_s=2 * TIMEOUT_S)
    broker.database.pool.discard()
    broker.publish([message()])
    assert first.accepted == 1


@pytest.mark.parametrize("has_listen_url", [False, True])
def test_the_broker_its_listener_and_the_stores_leave_a_silent_host(postgres_server, proxies, opened, has_listen_url):
    first, second = proxies
    url = through(postgres_server.new_schema(), first.port, second.port)
    options = {"connect_timeout_s": TIMEOUT_S, "polling_interval": 600}
    if has_listen_url:
        options["listen_url"] = f"{url}&application_name=listener"
    broker = opened(url, **options)
    backend = opened(url, SqlBackend, **options)
    subscription = broker.bus.subscribe(["news"])
    eventually(lambda: broker._listener.is_listening)
    assert not second.accepted

    first.stall()
    eventually(lambda: succeeds(broker.publish, [message()]))
    eventually(lambda: succeeds(backend.write, [Record("a", "SUCCESS", b"1")]))
    assert backend.kv.add_if_absent("key", b"1", None)
    assert not subscription.receive(0)  # the next poll is ten minutes away
    broker.bus.publish_topic("news", b"1")
    assert subscription.receive(WAIT_S) == [("news", b"1")]
    subscription.close()


def test_a_host_that_has_become_read_only_is_left(postgres_server, opened):
    with PostgresServer() as demoted:
        database = postgres_server.new_database()
        opened(database)
        sql(demoted.root, f"CREATE DATABASE {database.rpartition('/')[2]}")
        broker = opened(through(database, demoted.port, postgres_server.port))
        broker.publish([message("before")])
        sql(demoted.root, "ALTER SYSTEM SET default_transaction_read_only = on")
        sql(demoted.root, "SELECT pg_reload_conf()")
        setting = sa.text("SHOW transaction_read_only")
        eventually(lambda: broker.database.read(lambda conn: conn.scalar(setting)) == "on")
        broker.publish([message("after")])
        assert sql(database, "SELECT task_id FROM celeriac_message") == [("after",)]


_DJANGO = """
import sys
from django.conf import settings
from celeriac.adapters.sql.django import DjangoBroker

name, ports = sys.argv[1:]
database = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "USER": "test"}
settings.configure(DATABASES={"default": {**database, "HOST": "127.0.0.1,127.0.0.1", "PORT": ports}})
DjangoBroker("django://", {"create_tables": True, "connect_timeout_s": 2}).open()
"""


def test_django_passes_over_a_silent_host(postgres_server, proxies):
    first, second = proxies
    url = postgres_server.new_database()
    first.stall()
    command = [sys.executable, "-c", _DJANGO, url.rpartition("/")[2], f"{first.port},{second.port}"]
    subprocess.run(command, check=True, timeout=WAIT_S)
    assert sql(url, "SELECT count(*) FROM public.celeriac_message") == [(0,)]


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize("name", ["mariadb", "mysql"])
def test_the_tasks_of_a_machine_that_is_lost_in_a_transaction_are_taken_over(request, tmp_path, opened, caplog, name):
    url = clean_url(request, name, tmp_path)
    lost = opened(url, lease_s=1)
    survivor = opened(url, lease_s=1, pool_size=2)
    idle = opened(url, pool_size=3)
    lost.publish([message()])
    assert lost.take(["q"], 1, 0)
    with lost.database.check_open().connect() as conn:
        conn.exec_driver_sql("BEGIN")
        conn.exec_driver_sql("DELETE FROM celeriac_message")
        eventually(survivor.sweep, 2 * MYSQL_IDLE_S)
        conn.invalidate()
    (delivery,) = survivor.take(["q"], 1, 0)
    assert delivery.redelivered
    actions = [record.action for record in caplog.records if record.name == "celeriac.sql"]
    assert actions == ["lost_claims_locked", "lost_claims_unlocked"]
    idle.publish([message("next")])  # MySQL has ended its connection too
    assert [each.message.id for each in survivor.take(["q"], 9, 0)] == ["next"]
