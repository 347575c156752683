"""The brokers whose leases are connections: credentials, TLS, heartbeats and lost connections."""

import select
import socketserver
import ssl
import threading
import time
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from socket import create_connection

import pytest

from adapters import test_qpid, test_stomp
from celeriac._core.model.errors import BrokerMisconfigured, BrokerUnavailable
from celeriac._core.model.message import Ack, Message, Settlement
from celeriac._core.model.stores.urls import parse_url
from celeriac_conformance.proxy import FaultyProxy
from support.servers.ports import free_port
from support.servers.tls import Authority
from support.waiting import SCALE, eventually

each_system = pytest.mark.parametrize("system", [test_stomp.SYSTEM, test_qpid.SYSTEM], ids=["stomp", "qpid"])


def opened(system, given, port=None, **options):
    url = given["broker_url"] if port is None else f"{given['broker_url'].rpartition(':')[0]}:{port}"
    options = given["broker_transport_options"] | options
    broker = system.adapter({**given, "broker_url": url, "broker_transport_options": options})
    broker.open()
    return closing(broker)


def address(given):
    return "127.0.0.1", parse_url(given["broker_url"]).port


def message(name, **fields):
    return Message(name, "t", "q", b"{}", b"[]", **fields)


def take_one(broker):
    return eventually(lambda: broker.take(["q"], 1, 0.1), 15)[0]


@each_system
def test_wrong_credentials_are_a_configuration_error_that_hides_the_password(system, tmp_path):
    given = system.fresh(tmp_path)
    with pytest.raises(BrokerMisconfigured) as caught:
        opened(system, {**given, "broker_url": given["broker_url"].replace("@", "hunter2@")})
    assert "hunter2" not in str(caught.value)


@each_system
def test_a_server_that_is_down_is_passed_over(system, tmp_path):
    given = system.fresh(tmp_path)
    url = f"{given['broker_url'].rpartition(':')[0]}:{free_port()};{given['broker_url']}"
    with opened(system, {**given, "broker_url": url}) as broker:
        broker.publish([message("a")])
        assert take_one(broker).message.id == "a"


@each_system
def test_priority_queues_give_three_levels(system, tmp_path):
    with opened(system, system.fresh(tmp_path), priority_queues=True) as broker:
        broker.publish([message(name, priority=name) for name in ("low", "normal", "high")])
        assert [(each.queue, each.ready) for each in broker.admin.depth() if each.ready] == [("q", 3)]
        assert [take_one(broker).message.id for _ in range(3)] == ["high", "normal", "low"]


@pytest.mark.never_rerun
@each_system
def test_a_lost_connection_ends_its_claims_and_is_replaced(system, tmp_path):
    given = system.fresh(tmp_path)
    with FaultyProxy(address(given)) as proxy, opened(system, given, proxy.port) as broker:
        broker.publish([message("a")])
        old = take_one(broker)
        proxy.reset()
        eventually(lambda: broker.extend([old.receipt], 30))
        new = take_one(broker)
        assert (new.message.id, new.redelivered) == ("a", True)
        assert list(broker.settle([Settlement(each.receipt, Ack()) for each in (old, new)]).stale) == [old.receipt]
        proxy.stall()
        with pytest.raises(BrokerUnavailable, match="broker_connection_timeout"):
            broker.publish([message("b")])


@each_system
def test_heartbeats_keep_an_idle_claim_and_their_absence_returns_it(system, tmp_path):
    given, heartbeat_s = system.fresh(tmp_path), SCALE
    with FaultyProxy(address(given)) as proxy, opened(system, given, proxy.port, heartbeat=heartbeat_s) as broker:
        broker.publish([message("a")])
        held = take_one(broker)
        with opened(system, given) as other:
            assert not other.take(["q"], 1, 4 * heartbeat_s)
            assert not broker.extend([held.receipt], 30)
            proxy.stall()
            if system is test_stomp.SYSTEM:  # an AMQP 1.0 server chooses its own timeout
                assert take_one(other).message.id == "a"
        eventually(lambda: broker.extend([held.receipt], 30), 15)


@contextmanager
def tls_in_front_of(target, certificate):
    """Serve TLS and pass the data to `target`. Yields the port."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate.cert, certificate.key)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with (
                suppress(OSError),
                context.wrap_socket(self.request, server_side=True) as client,
                create_connection(target) as server,
            ):
                while data := (source := select.select([client, server], [], [])[0][0]).recv(1 << 16):
                    (server if source is client else client).sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as relay:
        relay.daemon_threads = True
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        try:
            yield relay.server_address[1]
        finally:
            relay.shutdown()


@pytest.mark.never_rerun
@each_system
def test_tls_needs_a_trusted_certificate_and_survives_a_lost_connection(system, tmp_path):
    given, authority = system.fresh(tmp_path), Authority(tmp_path)
    trusting = {"ca_certs": str(authority.cert)}
    with tls_in_front_of(address(given), authority.certificate("server")) as port:
        with opened(system, given, port, ssl=trusting) as broker:
            broker.publish([Message("a", "t", "q", b"{}", bytes(300_000))])
            assert take_one(broker).message.body == bytes(300_000)
        with FaultyProxy(("127.0.0.1", port)) as proxy, opened(system, given, proxy.port, ssl=trusting) as broker:
            held = take_one(broker)
            proxy.reset()
            eventually(lambda: broker.extend([held.receipt], 30))
            take_one(broker)
            proxy.stall()
            with pytest.raises(BrokerUnavailable):
                broker.publish([message("b")])
        with pytest.raises(BrokerMisconfigured, match="certificate that is not trusted"):
            opened(system, given, port, ssl=True)


def test_activemq_without_its_scheduler_delivers_no_message_early_and_does_not_pass_it_around(tmp_path):
    system = replace(test_stomp.SYSTEM, server="activemq_no_scheduler")
    with opened(system, system.fresh(tmp_path)) as broker:
        due_at = time.time() + 2 * SCALE
        broker.publish([message("late", eta_at=due_at), message("now")])
        assert take_one(broker).message.id == "now"
        assert broker._undelivered or time.time() >= due_at
        assert take_one(broker).message.id == "late"
        assert time.time() >= due_at


@each_system
def test_a_silent_server_is_passed_over(system, tmp_path):
    given = system.fresh(tmp_path)
    with FaultyProxy(address(given)) as silent:
        silent.stall()
        url = f"{given['broker_url'].rpartition(':')[0]}:{silent.port};{given['broker_url']}"
        with opened(system, {**given, "broker_url": url}) as broker:
            broker.publish([message("a")])
            assert take_one(broker).message.id == "a"
        assert silent.accepted == 1
