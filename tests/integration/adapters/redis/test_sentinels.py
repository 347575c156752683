"""The connections to the sentinels, and the guide's procedure for a planned failover."""

from __future__ import annotations

import json
import os
import threading
from contextlib import closing, suppress

import pytest
import redis

from celeriac import Celeriac
from celeriac.adapters.redis.client.connection import MasterCheck, RedisConnection
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.exceptions import OperationalError
from celeriac_conformance.proxy import FaultyProxy
from support.servers.redis import HOST, Sentinel
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.slow


def ask(server, *words):
    with server.client() as client:
        return client.execute_command(*words)


@pytest.fixture
def watch(tmp_path, request):
    """A function that starts a sentinel for a master."""

    def start(master):
        sentinel = Sentinel(tmp_path / "sentinel", [f"monitor tasks {HOST} {master.port} 1"])
        request.addfinalizer(sentinel.kill)
        sentinel.start()
        return sentinel

    return start


def url_of(sentinel, db=0):
    return f"sentinel://{HOST}:{sentinel.port}/{db}?master_name=tasks"


def connect(sentinel, db=0):
    conn = RedisConnection(RedisAddress.parse(url_of(sentinel, db), {"connect_timeout_s": 30.0 * SCALE}))
    conn.connect()
    return closing(conn)


def connections_received(client):
    return client.info("stats")["total_connections_received"]


def test_all_connections_of_a_process_ask_a_sentinel_over_one_connection(make_redis, watch):
    sentinel = watch(make_redis())
    with sentinel.client() as outside:
        before = connections_received(outside)

        with connect(sentinel) as one, connect(sentinel, db=1) as other:
            for _ in range(10):
                assert one.check_master() is MasterCheck.SAME
                assert other.check_master(thoroughly=True) is MasterCheck.SAME
                other.connect()

        assert connections_received(outside) == before + 1


def test_a_slow_sentinel_gets_no_new_connection_and_its_late_answers_are_ignored(make_redis, watch):
    sentinel = watch(make_redis())
    other = make_redis()
    with connect(sentinel) as conn, sentinel.client() as outside:
        before = connections_received(outside)

        sentinel.freeze()
        for _ in range(3):
            assert conn.check_master(timeout_s=0.1) is MasterCheck.UNKNOWN
        sentinel.thaw()
        outside.ping()
        outside.execute_command("SENTINEL", "REMOVE", "tasks")
        outside.execute_command("SENTINEL", "MONITOR", "tasks", HOST, other.port, 1)

        conn.connect()
        assert conn.where.endswith(f":{other.port}")
        assert connections_received(outside) == before


def test_a_sentinel_that_has_closed_the_connection_is_asked_over_a_new_one(make_redis, watch):
    sentinel = watch(make_redis())
    with connect(sentinel) as conn:
        sentinel.restart(kill=True)

        conn.connect()

        assert conn.call("PING") == b"PONG"


def test_a_connection_to_a_sentinel_that_stays_silent_is_replaced(make_redis, watch):
    sentinel = watch(make_redis())
    with FaultyProxy((HOST, sentinel.port)) as proxy:
        conn = RedisConnection(RedisAddress.parse(url_of(proxy), {"connect_timeout_s": 0.5 * SCALE}))
        with closing(conn):
            conn.connect()
            (link,) = proxy.pairs
            link.stall()

            eventually(lambda: conn.check_master() is MasterCheck.SAME)


@pytest.mark.posix("it forks")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_has_its_own_connection_to_a_sentinel(make_redis, watch):
    sentinel = watch(make_redis())
    with connect(sentinel) as conn, sentinel.client() as outside:
        before = connections_received(outside)

        child = os.fork()
        if not child:
            with suppress(BaseException):
                conn.connect()
                os._exit(0)
            os._exit(1)

        assert os.waitpid(child, 0)[1] == 0
        conn.connect()
        assert connections_received(outside) == before + 1


@pytest.mark.never_rerun
def test_the_guides_planned_failover_with_two_replicas_loses_no_confirmed_task(make_redis, watch):
    old = make_redis({"repl-diskless-sync-delay": "0"})
    replicas = [make_redis({"replicaof": f"{HOST} {old.port}", "repl-diskless-sync-delay": "0"}) for _ in range(2)]
    with old.client() as client:
        client.set("anything", "")
        assert client.wait(2, int(30_000 * SCALE)) == 2
    sentinel = watch(old)
    app = Celeriac("shop", broker=f"{url_of(sentinel)}&publish_replicas=1", set_as_current=False)
    confirmed = []
    is_over = threading.Event()

    def send():
        while not is_over.wait(0.01):
            with suppress(OperationalError):
                confirmed.append(app.send_task("bill").id)

    def has_begun_failover():
        with suppress(redis.ResponseError):  # it has yet to learn the state of the replicas
            return ask(sentinel, "SENTINEL", "FAILOVER", "tasks")
        return False

    def replication():
        return ask(old, "INFO", "replication")

    def have_caught_up():
        facts = replication()
        return facts["slave0"]["offset"] == facts["slave1"]["offset"] == facts["master_repl_offset"]

    sender = threading.Thread(target=send)
    sender.start()
    try:
        eventually(lambda: len(confirmed) > 10)

        ask(old, "CLIENT", "PAUSE", 600_000, "WRITE")
        eventually(have_caught_up, 30)
        eventually(has_begun_failover, 30)
        eventually(lambda: replication()["connected_slaves"] == 0, 60)
        ask(old, "CLIENT", "UNPAUSE")

        count = len(confirmed)
        eventually(lambda: len(confirmed) > count + 10, 60)
    finally:
        is_over.set()
        sender.join()
        app.close()

    (new,) = [each for each in replicas if ask(each, "INFO", "replication")["role"] == "master"]
    stored = [json.loads(envelope)["headers"]["id"] for envelope in ask(new, "LRANGE", "celery", 0, -1)]
    assert set(confirmed) - set(stored) == set()
