"""The shipped proxy does the harm it says, and no other."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress

import pytest

from celeriac_conformance.proxy import FaultyProxy
from support.waiting import eventually

pytestmark = pytest.mark.posix("Wine does not reset a connection that is closed without lingering")

WAIT_S = 10.0


class Echo:
    """A server that sends back what it gets, and counts it."""

    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = self.listener.getsockname()
        self.got = 0
        self.threads = [threading.Thread(target=self._accept, daemon=True)]
        self.threads[0].start()

    def _accept(self):
        with suppress(OSError):
            while True:
                conn, _ = self.listener.accept()
                self.threads.append(threading.Thread(target=self._serve, args=(conn,), daemon=True))
                self.threads[-1].start()

    def _serve(self, conn):
        with conn, suppress(OSError):
            while data := conn.recv(65536):
                self.got += len(data)
                conn.sendall(data)

    def end(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        for thread in self.threads:
            thread.join(WAIT_S)


@pytest.fixture
def echo():
    made = Echo()
    yield made
    made.end()


@pytest.fixture
def proxy(echo):
    with FaultyProxy(echo.address) as made:
        yield made


@pytest.fixture
def dial(proxy):
    made = []

    def connect():
        made.append(socket.create_connection((proxy.host, proxy.port), WAIT_S))
        return made[-1]

    yield connect
    for each in made:
        each.close()


def ask(conn, data=b"ping"):
    conn.sendall(data)
    return read(conn, len(data))


def read(conn, size):
    got = b""
    while len(got) < size:
        more = conn.recv(size - len(got))
        if not more:
            raise EOFError(got)
        got += more
    return got


def is_silent(conn):
    conn.settimeout(0.1)
    try:
        conn.recv(1)
    except TimeoutError:
        return True
    finally:
        conn.settimeout(WAIT_S)
    return False


def test_a_proxy_without_faults_passes_all_data(dial):
    one, two = dial(), dial()
    big = bytes(range(256)) * 20_000

    sending = threading.Thread(target=one.sendall, args=(big,))
    sending.start()
    assert read(one, len(big)) == big
    sending.join()
    assert ask(two) == b"ping"


def test_a_reset_ends_all_connections_and_accepts_new_ones(proxy, dial):
    one, two = dial(), dial()
    ask(one), ask(two)

    proxy.reset()

    for each in (one, two):
        with pytest.raises(ConnectionError):
            each.recv(1)
    assert proxy.pairs == []
    assert ask(dial()) == b"ping"


def test_one_connection_can_be_reset_alone(proxy, dial):
    one, two = dial(), dial()
    ask(one), ask(two)

    proxy.pairs[0].reset()

    with pytest.raises(ConnectionError):
        one.recv(1)
    assert ask(two) == b"ping"


def test_stalled_data_arrives_intact_after_heal(proxy, dial):
    one = dial()
    ask(one)
    proxy.stall()
    late = dial()

    one.sendall(b"held")
    late.sendall(b"too")
    assert is_silent(one)
    assert is_silent(late)
    proxy.heal()

    assert read(one, 4) == b"held"
    assert read(late, 3) == b"too"


def test_one_direction_can_be_stalled(proxy, dial, echo):
    one = dial()
    ask(one)
    proxy.stall("to_client")

    one.sendall(b"asked")

    eventually(lambda: echo.got == 9)
    assert is_silent(one)
    proxy.heal()
    assert read(one, 5) == b"asked"


def test_one_connection_can_be_stalled_alone(proxy, dial):
    one, two = dial(), dial()
    ask(one), ask(two)

    proxy.pairs[0].stall()
    one.sendall(b"held")

    assert ask(two) == b"ping"
    assert is_silent(one)
    proxy.pairs[0].heal()
    assert read(one, 4) == b"held"


def test_a_black_hole_drops_data_and_heal_ends_its_connections(proxy, dial, echo):
    one = dial()
    ask(one)
    proxy.black_hole()
    one.sendall(b"lost")
    assert is_silent(one)

    proxy.heal()

    with pytest.raises(ConnectionError):
        one.recv(1)
    assert echo.got == 4
    assert ask(dial()) == b"ping"


def test_refuse_ends_existing_connections_and_rejects_new_ones(proxy, dial):
    one = dial()
    ask(one)
    proxy.refuse()

    with pytest.raises(ConnectionError):
        one.recv(1)
    with pytest.raises(ConnectionRefusedError):
        dial()
    proxy.heal()
    assert ask(dial()) == b"ping"


def test_delayed_bytes_arrive_in_order_and_whole(proxy, dial):
    proxy.delay(0.02)
    one = dial()

    for n in range(5):
        one.sendall(b"%d" % n)

    assert read(one, 5) == b"01234"


def test_a_connection_is_cut_at_the_exact_byte(proxy, dial):
    proxy.cut_after(6)
    one = dial()
    ask(one, b"four")

    one.sendall(b"four")

    with pytest.raises((ConnectionError, EOFError)):
        read(one, 4)
    assert ask(dial()) == b"ping"


def test_a_cut_can_deliver_the_request_and_drop_the_reply(proxy, dial, echo):
    one = dial()
    proxy.cut_after(0)

    one.sendall(b"request")

    with pytest.raises(ConnectionError):
        read(one, 1)
    assert echo.got == 7


def test_an_unreachable_target_resets_the_connection():
    nobody = socket.socket()
    nobody.bind(("127.0.0.1", 0))  # so that nobody else listens there

    # The reset may be there before the connection is.
    with (
        nobody,
        FaultyProxy(nobody.getsockname()) as proxy,
        pytest.raises(ConnectionError),
        socket.create_connection((proxy.host, proxy.port), WAIT_S) as conn,
    ):
        conn.recv(1)


def test_closing_one_side_closes_the_other(proxy, dial):
    one = dial()
    ask(one)

    one.close()

    eventually(lambda: proxy.pairs == [])


def test_the_proxy_can_be_restarted_on_the_same_port(proxy, dial):
    ask(dial())
    port = proxy.port

    proxy.stop()
    proxy.stop()
    proxy.start()

    assert proxy.port == port
    assert ask(dial()) == b"ping"
