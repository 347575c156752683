"""Connecting to RabbitMQ: users, virtual hosts, TLS, client certificates, and the errors for each."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from celeriac.adapters.amqp.client.channel import ChannelEvent
from celeriac.adapters.amqp.client.errors import ChannelRefused
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.properties import Properties, encode_properties
from celeriac.adapters.amqp.codec.publishing import publish_frames
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from support.servers.ports import free_port
from support.servers.rabbit import PATIENT, Rabbit, RabbitServer, Vhost
from support.servers.tls import Authority
from support.waiting import SCALE

pytestmark = pytest.mark.slow


def opened(url: str, **options: Any) -> SharedAmqpConnection:
    link = SharedAmqpConnection(AmqpAddress.parse(url, {**PATIENT, **options}), "test of ways in", 0)
    link.open()
    link.close()
    return link


def ignore_event(_: ChannelEvent) -> None:
    """An event handler for channels that expect no events."""


# ---------------------------------------------------------------- users and virtual hosts


@pytest.mark.parametrize("method", ["", "PLAIN", "AMQPLAIN"])
def test_a_user_logs_in_with_a_password(rabbit_url: str, method: str) -> None:
    assert opened(rabbit_url, login_method=method).epoch == 1


def test_a_virtual_host_may_have_any_name(rabbit_server: Rabbit) -> None:
    vhost = rabbit_server.make_vhost("/a b/ü%2f?#;@")
    try:
        link = SharedAmqpConnection(AmqpAddress.parse(vhost.url(), {}), "test of ways in", 0)
        channel = link.open_channel(ignore_event)
        channel.call(methods.queue_declare(channel.number, "here"), spec.Queue.DeclareOk)

        assert vhost.names() == {"here"}
        link.close()
    finally:
        vhost.drop()


def test_a_wrong_password_is_a_configuration_error(rabbit_vhost: Vhost) -> None:
    with pytest.raises(StoreMisconfigured, match="refuses this user or password") as refused:
        opened(rabbit_vhost.url(user="guest", password="not-this-one"))

    assert "not-this-one" not in str(refused.value)


def test_a_missing_virtual_host_is_named_in_the_error(rabbit_server: Rabbit) -> None:
    with pytest.raises(StoreMisconfigured, match="vhost no-such-place not found"):
        opened(rabbit_server.url("no-such-place"))


def test_missing_permissions_in_a_virtual_host_are_a_configuration_error(
    rabbit_server: Rabbit, rabbit_vhost: Vhost
) -> None:
    user = f"nobody-in-{rabbit_vhost.name}"
    rabbit_server.make_user(user)
    try:
        with pytest.raises(StoreMisconfigured, match=f"access to vhost '{rabbit_vhost.name}' refused"):
            opened(rabbit_vhost.url(user=user))
        rabbit_server.allow(user, rabbit_vhost.name, configure="^mine$")
        link = SharedAmqpConnection(AmqpAddress.parse(rabbit_vhost.url(user=user), {}), "test of ways in", 0)
        channel = link.open_channel(ignore_event)
        with pytest.raises(StoreMisconfigured, match=r"permission configure.*queue 'yours'"):
            channel.call(methods.queue_declare(channel.number, "yours"), spec.Queue.DeclareOk)
        assert link.is_open
        link.close()
    finally:
        rabbit_server.drop_user(user)


def test_reaching_the_connection_limit_of_a_virtual_host_is_a_transient_error(
    rabbit_server: Rabbit, rabbit_vhost: Vhost
) -> None:
    rabbit_server.http("PUT", f"vhost-limits/{rabbit_vhost.quoted}/max-connections", {"value": 0})

    with pytest.raises(StoreUnavailable, match="connection limit is reached"):
        opened(rabbit_vhost.url())


def test_an_unsupported_login_method_error_lists_the_methods_that_the_server_offers(rabbit_url: str) -> None:
    with pytest.raises(StoreMisconfigured, match=r"does not accept login by EXTERNAL; it offers .*PLAIN"):
        opened(rabbit_url, login_method="EXTERNAL")


# ---------------------------------------------------------------- failed handshakes


@contextmanager
def fake_server(words: bytes, answer: Callable[[bytes], bytes] = lambda _: b"") -> Iterator[str]:
    """Yield the URL of a server that sends `words` to each client, and then replies with `answer(data)`."""
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        with suppress(OSError):
            while True:
                caller, _ = listener.accept()
                with caller, suppress(OSError):
                    caller.sendall(words)
                    while data := caller.recv(4096):
                        reply = answer(data)
                        if reply:
                            caller.sendall(reply)

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    try:
        yield f"amqp://127.0.0.1:{listener.getsockname()[1]}"
    finally:
        # Closing the socket does not wake a thread that is blocked in accept().
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)
        listener.close()
        thread.join(10.0)


def test_connecting_to_a_silent_server_times_out() -> None:
    with fake_server(b"") as url, pytest.raises(StoreUnavailable, match="did not answer in time") as failed:
        opened(url, connect_timeout=0.5)

    assert failed.value.maybe_done is False


@pytest.mark.parametrize(
    ("words", "match"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "not an AMQP 0-9-1 server"),
        (b"AMQP\x00\x01\x00\x00", "a protocol other than AMQP 0-9-1"),
        (b"\x01\x00\x00\xff\xff\xff\xff\x00", "not an AMQP 0-9-1 server"),
        (b"\x01\x00\x00\x00\x00\x00\x04\x00\x0a\x00\x0a\xce", "not an AMQP 0-9-1 server"),
        (b"\x01\x00\x00\x00\x00\x00\x04\x00\x14\x00\x0b\xce", "not an AMQP 0-9-1 server"),
    ],
)
def test_a_server_with_another_protocol_is_a_configuration_error(words: bytes, match: str) -> None:
    with fake_server(words) as url, pytest.raises(StoreMisconfigured, match=match):
        opened(url, connect_timeout=2.0 * SCALE)


def test_a_server_that_closes_during_the_handshake_gives_a_hint_about_tls() -> None:
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        caller, _ = listener.accept()
        caller.recv(4096)
        caller.close()

    thread = threading.Thread(target=serve)
    thread.start()
    with listener, pytest.raises(StoreUnavailable, match="is that its TLS port"):
        opened(f"amqp://127.0.0.1:{listener.getsockname()[1]}", connect_timeout=2.0 * SCALE)
    thread.join(10.0)


def test_an_unreachable_server_error_names_the_host_and_port() -> None:
    port = free_port()

    with pytest.raises(StoreUnavailable, match=f"RabbitMQ at 127.0.0.1:{port} cannot be reached"):
        opened(f"amqp://127.0.0.1:{port}")


# ---------------------------------------------------------------- invalid frames


def test_an_invalid_frame_closes_the_connection_and_notifies_its_channels(rabbit_vhost: Vhost) -> None:
    """A proxy forwards the real handshake, and then sends an invalid frame."""
    port = rabbit_vhost.server.port
    listener = socket.create_server(("127.0.0.1", 0))
    spoil = threading.Event()

    def serve() -> None:
        caller, _ = listener.accept()
        server = socket.create_connection(("127.0.0.1", port))

        def pass_on() -> None:
            with suppress(OSError):
                while data := caller.recv(65536):
                    server.sendall(data)

        threading.Thread(target=pass_on, daemon=True).start()
        server.settimeout(0.05)
        while not spoil.is_set():
            with suppress(TimeoutError):
                caller.sendall(server.recv(65536))
        caller.sendall(b"\x07nonsense, eight bytes at least")
        time.sleep(0.2)
        caller.close()
        server.close()

    thread = threading.Thread(target=serve)
    thread.start()
    link = SharedAmqpConnection(AmqpAddress.parse(rabbit_vhost.url(port=listener.getsockname()[1]), {}), "test", 0)
    events: list[ChannelEvent] = []
    link.open_channel(events.append)
    spoil.set()

    with pytest.raises(StoreUnavailable, match="invalid AMQP data"):
        link.poll_events(30.0)

    thread.join(30.0)
    listener.close()
    assert (len(events), link.is_open) == (1, False)


# ---------------------------------------------------------------- TLS


@pytest.fixture(scope="module")
def tls_server(tmp_path_factory: pytest.TempPathFactory, authority: Authority) -> Iterator[RabbitServer]:
    """A TLS-only server that requires client certificates, offers EXTERNAL login and has a short `consumer_timeout`."""
    server = RabbitServer(
        tmp_path_factory.mktemp("rabbitmq-tls"),
        {
            "auth_mechanisms.1": "PLAIN",
            "auth_mechanisms.2": "EXTERNAL",
            "ssl_cert_login_from": "common_name",
            "consumer_timeout": 1000,
        },
        advanced="[{rabbit, [{channel_tick_interval, 500}]}].",
        tls=authority,
        client_certs=True,
        plugins=["rabbitmq_auth_mechanism_ssl"],
    )
    server.start()
    server.make_user("client")
    server.allow("client", "/")
    yield server
    server.kill()


def certificates(authority: Authority) -> Mapping[str, str]:
    own = authority.certificate("client")
    return {"ca_certs": str(authority.cert), "certfile": str(own.cert), "keyfile": str(own.key)}


def test_a_mutual_tls_connection_carries_a_large_message(tls_server: RabbitServer, authority: Authority) -> None:
    link = SharedAmqpConnection(AmqpAddress.parse(tls_server.url(), {"ssl": certificates(authority)}), "test of TLS", 0)
    channel = link.open_channel(ignore_event)
    events: list[ChannelEvent] = []
    consuming = link.open_channel(events.append)
    number = consuming.number
    channel.call(methods.queue_declare(channel.number, "large", auto_delete=True), spec.Queue.DeclareOk)
    consuming.call(methods.basic_consume(number, "large", "c", no_ack=True), spec.Basic.ConsumeOk)
    body = bytes(range(256)) * 8000
    properties = encode_properties(Properties())
    channel.send(publish_frames(channel.number, "", "large", properties, body, link.frame_max))
    while not events:
        link.poll_events(10.0)

    assert getattr(events[0], "body", None) == body
    link.close()


def test_threads_share_an_encrypted_connection(tls_server: RabbitServer, authority: Authority) -> None:
    link = SharedAmqpConnection(AmqpAddress.parse(tls_server.url(), {"ssl": certificates(authority)}), "test of TLS", 0)
    wrong: list[object] = []

    def work(name: str) -> None:
        try:
            channel = link.open_channel(ignore_event)
            for round_ in range(20):
                queue = f"{name}-{round_}"
                frames = methods.queue_declare(channel.number, queue, durable=False, exclusive=True)
                channel.call(frames, spec.Queue.DeclareOk)
        except BaseException as exc:
            wrong.append(exc)

    threads = [threading.Thread(target=work, args=(f"t{n}",)) for n in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60.0)

    assert (wrong, link.epoch) == ([], 1)
    link.close()


def test_a_user_logs_in_with_only_a_client_certificate(tls_server: RabbitServer, authority: Authority) -> None:
    url = f"amqps://127.0.0.1:{tls_server.port}"

    assert opened(url, ssl=certificates(authority), login_method="EXTERNAL").epoch == 1


def test_a_server_certificate_from_an_unknown_authority_is_refused_unless_verification_is_off(
    tls_server: RabbitServer, authority: Authority
) -> None:
    own = authority.certificate("client")

    with pytest.raises(StoreMisconfigured, match="ca_certs"):
        opened(tls_server.url(), ssl={"certfile": str(own.cert), "keyfile": str(own.key)})

    assert opened(tls_server.url(), ssl={**certificates(authority), "ca_certs": "", "cert_reqs": "none"}).epoch == 1


def test_a_server_certificate_must_match_server_hostname(tls_server: RabbitServer, authority: Authority) -> None:
    with pytest.raises(StoreMisconfigured, match="not trusted"):
        opened(tls_server.url(), ssl={**certificates(authority), "server_hostname": "rabbit.example"})

    assert opened(tls_server.url(), ssl={**certificates(authority), "server_hostname": "localhost"}).epoch == 1


def test_ciphers_that_the_server_lacks_are_reported(tls_server: RabbitServer, authority: Authority) -> None:
    tls = {**certificates(authority), "ssl_max_version": "TLSv1.2"}
    assert opened(tls_server.url(), ssl={**tls, "ciphers": "ECDHE-RSA-AES128-GCM-SHA256"}).epoch == 1
    with pytest.raises(StoreMisconfigured, match="ssl_ciphers"):
        opened(tls_server.url(), ssl={**tls, "ciphers": "ECDHE-ECDSA-AES128-GCM-SHA256"})


def test_a_client_without_a_certificate_is_refused(tls_server: RabbitServer, authority: Authority) -> None:
    with pytest.raises((StoreUnavailable, StoreMisconfigured)):
        opened(tls_server.url(), ssl={"ca_certs": str(authority.cert)})


def test_a_plain_connection_to_the_tls_port_gives_a_hint_about_tls(tls_server: RabbitServer) -> None:
    with pytest.raises(StoreUnavailable, match="is that its TLS port"):
        opened(tls_server.url().replace("amqps://", "amqp://"))


def test_a_tls_connection_to_the_plain_port_gives_an_error_that_mentions_tls(rabbit_vhost: Vhost) -> None:
    with pytest.raises((StoreMisconfigured, StoreUnavailable), match="TLS"):
        opened(rabbit_vhost.url().replace("amqp://", "amqps://"))


def test_a_missing_certificate_file_is_named_in_the_error(tls_server: RabbitServer) -> None:
    with pytest.raises(StoreMisconfigured, match="/no/such/file"):
        opened(tls_server.url(), ssl={"ca_certs": "/no/such/file"})


# ---------------------------------------------------------------- channel errors


def test_a_consumer_timeout_closes_only_the_channel_and_is_a_transient_error(
    tls_server: RabbitServer, authority: Authority
) -> None:
    vhost = tls_server.make_vhost("slow")
    vhost.declare("q")
    vhost.put("q", b"task")
    link = SharedAmqpConnection(AmqpAddress.parse(vhost.url(), {"ssl": certificates(authority)}), "test of refusals")
    events: list[ChannelEvent] = []
    channel = link.open_channel(events.append)
    channel.call(methods.basic_get(channel.number, "q"), spec.Basic.GetOk)

    while not events:
        link.poll_events(30.0)

    fault = getattr(events[0], "error", None)
    assert isinstance(fault, StoreUnavailable)
    assert "consumer_timeout" in str(fault)
    assert not isinstance(fault, ChannelRefused)
    assert (link.is_open, channel.is_open) == (True, False)
    link.close()
