"""A connection to a Redis server: what it brings, what it survives, and what it says when it does not."""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
import threading
import time

import pytest

from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.redis.client.connection import RedisConnection
from celeriac.adapters.redis.client.errors import ServerError
from celeriac.adapters.redis.client.scripts import register_script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.transport import NOTHING, RedisTransport, pack
from celeriac.adapters.redis.client.url import RedisAddress
from support.forking import in_child
from support.waiting import SCALE

pytestmark = pytest.mark.slow

ECHO = register_script("echo", "return {KEYS[1], ARGV[1]}")
COUNT = register_script("count", "return redis.call('INCRBY', KEYS[1], ARGV[1])")


@pytest.fixture
def link(redis_url):
    made = RedisConnection(RedisAddress.parse(redis_url, {}), "test of links")
    made.connect()
    yield made
    made.close()


@pytest.fixture
def line(redis_url):
    made = SharedRedisConnection(RedisAddress.parse(redis_url, {}))
    yield made
    made.close()


# ---------------------------------------------------------------- one link


def test_replies_come_in_the_order_of_the_commands_and_errors_stand_in_their_places(link):
    replies = link.run([("SET", "a", 1), ("LPUSH", "a", "x"), ("GET", "a"), ("LRANGE", "none", 0, -1), ("GET", "none")])

    assert replies[0] == b"OK"
    assert isinstance(replies[1], ServerError)
    assert replies[1].code == "WRONGTYPE"
    assert replies[2:] == [b"1", [], None]


def test_an_error_reply_raises_the_matching_exception(link):
    link.call("SET", "a", 1)

    with pytest.raises(StoreRejected, match="WRONGTYPE"):
        link.call("LPUSH", "a", "x")


def test_many_commands_are_one_trip(link):
    before = link.trips

    link.run([("RPUSH", "list", n) for n in range(5000)])

    assert link.trips == before + 1
    assert link.call("LLEN", "list") == 5000


@pytest.mark.parametrize("size", [0, 1, 65535, 65536, 65537, 5_000_000])
def test_a_value_of_any_size_comes_back_as_it_went(link, size):
    value = os.urandom(size)

    link.call("SET", "value", value)

    assert link.call("GET", "value") == value


def test_a_connection_knows_the_server_mode_and_its_client_id(link):
    assert link.mode == "standalone"
    assert link.client_id == link.call("CLIENT", "ID")


def test_a_connection_sets_its_client_name(link):
    assert link.call("CLIENT", "GETNAME") == b"test-of-links"


def test_a_blocked_read_that_is_not_answered_in_time_goes_on(link, redis_server):
    link.send([("BLMOVE", "from", "to", "RIGHT", "LEFT", 20)])

    assert link.receive(0) is NOTHING
    assert link.receive(0.01) is NOTHING
    with redis_server.client() as other:
        other.lpush("from", "x")
    assert link.receive(10) == b"x"
    assert link.call("PING") == b"PONG"


def test_the_descriptor_is_readable_when_something_came(link, redis_server):
    link.send([("SUBSCRIBE", "channel")])
    assert link.receive(10) == [b"subscribe", b"channel", 1]
    with redis_server.client() as other:
        other.publish("channel", "one")
        other.publish("channel", "two")

    assert select.select([link.fileno()], [], [], 10)[0]
    got = []
    while len(got) < 2:
        got.append(link.receive(10))
    assert got == [[b"message", b"channel", b"one"], [b"message", b"channel", b"two"]]
    assert link.receive(0) is NOTHING


def test_a_call_to_a_frozen_server_times_out_with_maybe_done(make_redis):
    server = make_redis()
    link = RedisConnection(RedisAddress.parse(server.url(), {"socket_timeout": 0.2}))
    link.connect()
    server.freeze()

    with pytest.raises(StoreUnavailable, match=r"did not answer within 0.2 s") as caught:
        link.call("PING")

    assert caught.value.maybe_done
    assert not link.is_open


def test_a_large_reply_may_outlast_the_timeout_while_data_keeps_arriving():
    part, parts, bound_s = b"x" * 300_000, 8, 0.5 * SCALE
    with socket.create_server(("127.0.0.1", 0)) as server:

        def answer():
            conn, _ = server.accept()
            with conn:
                conn.recv(100)
                conn.sendall(b"$%d\r\n" % (len(part) * parts))
                for _ in range(parts):
                    time.sleep(1.3 * bound_s / parts)
                    conn.sendall(part)
                conn.sendall(b"\r\n")

        thread = threading.Thread(target=answer)
        thread.start()
        wire = RedisTransport()
        wire.open_socket(server.getsockname(), 5, None)
        (value,) = wire.exchange(pack([("GET", "value")]), 1, bound_s)
        thread.join()
        wire.close()
    assert value == part * parts


def test_a_server_that_is_frozen_from_the_start_is_given_up_within_the_connect_timeout(make_redis):
    server = make_redis()
    server.freeze()

    with pytest.raises(StoreUnavailable) as caught:
        RedisConnection(RedisAddress.parse(server.url(), {"socket_connect_timeout": 0.2})).connect()

    assert not caught.value.maybe_done


def test_a_call_on_a_closed_connection_raises(link):
    link.close()

    with pytest.raises(StoreUnavailable, match="closed") as caught:
        link.call("PING")

    assert not caught.value.maybe_done


def test_an_unreachable_server_error_names_the_host_and_port(make_redis):
    server = make_redis()
    server.stop()

    with pytest.raises(StoreUnavailable, match=rf"127\.0\.0\.1:{server.port} cannot be reached"):
        RedisConnection(RedisAddress.parse(server.url(), {})).connect()


def test_a_server_with_another_protocol_is_a_configuration_error():
    with socket.create_server(("127.0.0.1", 0)) as server:

        def answer():
            conn, _ = server.accept()
            with conn:
                conn.recv(100)
                conn.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(StoreMisconfigured, match="not a Redis server"):
            RedisConnection(RedisAddress.parse(f"redis://127.0.0.1:{server.getsockname()[1]}", {})).connect()
        thread.join()


def test_garbage_after_a_reply_closes_the_connection_with_an_error():
    with socket.create_server(("127.0.0.1", 0)) as server:
        wire = RedisTransport()
        wire.open_socket(server.getsockname(), 5, None)
        conn, _ = server.accept()
        with conn:
            conn.sendall(b":1\r\ngarbage\r\n")
            assert wire.receive(5) == 1
            with pytest.raises(StoreUnavailable, match="invalid RESP reply"):
                wire.read_buffered()
            assert not wire.is_open


# ---------------------------------------------------------------- a shared line


def test_time_spent_encoding_commands_does_not_count_towards_the_timeout(line):
    bound_s = 0.5 * SCALE
    line.open()

    def slowly():
        time.sleep(1.2 * bound_s)
        yield "PING"

    assert line.run([slowly()], timeout_s=bound_s) == [b"PONG"]


@pytest.mark.never_rerun
def test_a_shared_connection_connects_once_at_first_use(line):
    assert line.generation == 0
    assert line.call("PING") == b"PONG"
    assert line.call("PING") == b"PONG"
    assert line.generation == 1


def test_hooks_run_at_each_connecting_before_anything_else(line):
    seen = []
    line.on_connected(lambda link: seen.append(link.call("DBSIZE")))

    line.call("SET", "a", 1)
    line.close()
    line.call("PING")

    assert seen == [0, 1]


def test_a_hook_that_fails_leaves_no_connection(line):
    def refuse(link):
        raise StoreMisconfigured("not here")

    line.on_connected(refuse)

    with pytest.raises(StoreMisconfigured):
        line.call("PING")
    assert not line.conn.is_open


def test_threads_that_share_a_connection_each_get_their_own_replies(line):
    wrong = []

    def ask(name):
        for n in range(200):
            said = line.run([("SET", f"{name}", n), ("GET", f"{name}"), ("ECHO", f"{name}-{n}")])
            if said != [b"OK", b"%d" % n, f"{name}-{n}".encode()]:
                wrong.append(said)

    threads = [threading.Thread(target=ask, args=(f"t{n}",)) for n in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert not wrong
    assert line.generation == 1


def test_after_a_restart_of_the_server_the_next_call_just_works(make_redis):
    server = make_redis({"appendonly": "yes"})
    line = SharedRedisConnection(RedisAddress.parse(server.url(), {}))
    line.call("SET", "a", 1)

    server.restart()
    # Idle since then: the end of the connection is seen before anything is sent.
    time.sleep(0.05)

    assert line.call("GET", "a") == b"1"
    assert line.generation == 2


@pytest.mark.never_rerun
def test_an_unanswered_command_is_not_sent_again(make_redis):
    server = make_redis()
    line = SharedRedisConnection(RedisAddress.parse(server.url(), {}))
    line.call("PING")
    server.freeze()

    with pytest.raises(StoreUnavailable) as caught:
        line.call("INCR", "n", timeout_s=0.3)
    assert caught.value.maybe_done
    server.thaw()

    # It was carried out, once, when the server went on.
    assert line.call("GET", "n") == b"1"


def test_every_call_fails_while_the_server_is_down_and_succeeds_after_its_restart(make_redis):
    server = make_redis({"appendonly": "yes"})
    line = SharedRedisConnection(RedisAddress.parse(server.url(), {}))
    line.call("SET", "a", 1)
    server.stop()

    for _ in range(3):
        with pytest.raises(StoreUnavailable):
            line.call("GET", "a")
    server.start()

    assert line.call("GET", "a") == b"1"


def test_a_call_times_out_while_another_thread_holds_the_shared_connection(line, redis_server):
    line.call("PING")
    blocked = threading.Thread(target=lambda: line.call("BLPOP", "list", 20, timeout_s=30))
    blocked.start()
    while not line._lock.owner:
        pass

    with pytest.raises(StoreUnavailable, match="in use") as caught:
        line.call("PING", timeout_s=0.1)

    assert not caught.value.maybe_done
    with redis_server.client() as other:
        other.lpush("list", "x")
    blocked.join()
    assert line.call("PING") == b"PONG"


# ---------------------------------------------------------------- scripts


@pytest.mark.never_rerun
def test_a_script_is_loaded_where_it_is_missing_and_never_sent_again(line):
    assert line.eval(ECHO, ["k"], [1]) == [b"k", b"1"]
    before = line.conn.trips

    assert line.eval(ECHO, ["k"], [b"\x00\xff"]) == [b"k", b"\x00\xff"]

    assert line.conn.trips == before + 1


@pytest.mark.never_rerun
def test_flushed_scripts_are_reloaded_and_run_once(line):
    line.eval(COUNT, ["n"], [1])
    line.call("SCRIPT", "FLUSH")

    replies = line.run([("EVALSHA", COUNT.sha, 1, "n", 10), ("GET", "n"), ("EVALSHA", COUNT.sha, 1, "n", 100)])

    assert replies == [11, b"1", 111]
    assert line.call("GET", "n") == b"111"


def test_scripts_are_run_after_a_restart(make_redis):
    server = make_redis({"appendonly": "yes"})
    line = SharedRedisConnection(RedisAddress.parse(server.url(), {}))
    line.eval(COUNT, ["n"], [1])
    server.restart(kill=True)

    assert_eventually(lambda: line.eval(COUNT, ["n"], [1]) == 2)


def assert_eventually(condition):
    # The kill may be seen while the call is under way; then it is the caller who asks again.
    for _ in range(2):
        try:
            assert condition()
        except StoreUnavailable:
            continue
        return
    pytest.fail("the server does not answer")


# ---------------------------------------------------------------- forks


def test_a_forked_child_has_a_connection_of_its_own_and_leaves_its_parents_alone(line):
    line.call("SET", "who", "parent")
    mine = line.call("CLIENT", "ID")

    theirs = in_child(lambda: (line.call("GET", "who"), line.call("CLIENT", "ID") != mine, line.generation))

    assert theirs == "(b'parent', True, 2)"
    assert line.call("CLIENT", "ID") == mine


def test_a_child_that_was_forked_while_another_thread_was_waiting_is_free_to_ask(line):
    line.call("PING")
    blocked = threading.Thread(target=lambda: line.call("BLPOP", "list", 20, timeout_s=30))
    blocked.start()
    while not line._lock.owner:
        pass

    assert in_child(lambda: line.call("LPUSH", "list", "from the child")) == "1"

    blocked.join(20)
    assert not blocked.is_alive()


def test_connections_are_not_inherited_by_programs_that_are_started(link):
    assert not os.get_inheritable(link.fileno())


# ---------------------------------------------------------------- networks


@pytest.fixture
def far(proxy):
    """A line through the proxy."""
    made = SharedRedisConnection(RedisAddress.parse(f"redis://{proxy.host}:{proxy.port}/0", {}))
    yield made
    made.close()


@pytest.mark.never_rerun
def test_a_lost_reply_raises_with_maybe_done(proxy, far, line):
    far.call("SET", "n", 0)
    proxy.cut_after(0)

    with pytest.raises(StoreUnavailable) as caught:
        far.call("INCR", "n")

    assert caught.value.maybe_done
    assert line.call("GET", "n") == b"1"
    assert far.call("INCR", "n") == 2


def test_a_truncated_reply_raises_and_the_next_call_works(proxy, far):
    far.call("SET", "value", b"x" * 1000)
    proxy.cut_after(500)

    with pytest.raises(StoreUnavailable):
        far.call("GET", "value")

    assert far.call("GET", "value") == b"x" * 1000


def test_a_command_that_arrives_by_half_is_not_carried_out(proxy, far, line):
    far.call("SET", "value", "old")
    proxy.cut_after(500, "to_server")

    with pytest.raises(StoreUnavailable):
        far.call("SET", "value", b"x" * 1000)

    assert line.call("GET", "value") == b"old"


def test_a_late_reply_is_not_mistaken_for_that_of_the_next_command(proxy, far):
    far.call("SET", "a", "answer of a")
    proxy.stall("to_client")
    with pytest.raises(StoreUnavailable, match="did not answer"):
        far.call("GET", "a", timeout_s=0.5)
    proxy.heal()

    assert far.call("ECHO", "another") == b"another"


@pytest.mark.parametrize("harm", ["stall", "black_hole", "refuse"])
def test_calls_time_out_during_each_network_fault_and_work_afterwards(proxy, far, harm):
    far.call("PING")
    getattr(proxy, harm)()

    for _ in range(3):
        with pytest.raises(StoreUnavailable):
            far.call("PING", timeout_s=0.5)
    proxy.heal()

    assert far.call("PING") == b"PONG"


def test_a_connection_that_was_reset_while_idle_is_replaced_silently(proxy, far):
    far.call("PING")
    proxy.reset()
    time.sleep(0.05)

    assert far.call("PING") == b"PONG"
    assert far.generation == 2


def test_calls_succeed_over_a_slow_network(proxy, far):
    proxy.delay(0.05)

    assert far.run([("ECHO", n) for n in range(100)]) == [b"%d" % n for n in range(100)]


# ---------------------------------------------------------------- other kinds of threads

COOPERATIVE = """
from gevent import monkey

monkey.patch_all()

import sys
import gevent
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.connection import RedisConnection
from celeriac.adapters.redis.client.transport import NOTHING

address = RedisAddress.parse(sys.argv[1], {})
line, blocked = SharedRedisConnection(address), RedisConnection(address)
blocked.connect()
blocked.send([("BLMOVE", "from", "to", "RIGHT", "LEFT", 20)])
assert blocked.receive(0) is NOTHING
waiting = gevent.spawn(blocked.receive, 10)
asking = [gevent.spawn(line.call, "ECHO", n) for n in range(50)]
gevent.joinall(asking)
assert [each.value for each in asking] == [b"%d" % n for n in range(50)]
assert not waiting.ready()
line.call("LPUSH", "from", "x")
assert waiting.get(10) == b"x"
try:
    line.call("BLPOP", "none", 5, timeout_s=0.5)
except StoreUnavailable as exc:
    print(exc)
print(line.call("PING"))
"""


def test_greenlets_share_a_connection_without_blocking_each_other(redis_url):
    pytest.importorskip("gevent")

    done = subprocess.run(
        [sys.executable, "-c", COOPERATIVE, redis_url], check=False, capture_output=True, text=True, timeout=50
    )

    assert done.returncode == 0, done.stderr
    assert "did not answer within 0.5 s" in done.stdout
    assert "PONG" in done.stdout
