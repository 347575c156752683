"""Establishment of an AMQP connection, with failover between the servers of a cluster.

The handshake authenticates, tunes the connection and opens the virtual host.
"""

from __future__ import annotations

import platform
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from celeriac.adapters.amqp.client.errors import ACCESS_REFUSED, AccessRefused, connection_error, error_from_reply
from celeriac.adapters.amqp.client.transport import AmqpSocket
from celeriac.adapters.amqp.client.url import AmqpAddress, Endpoint
from celeriac.adapters.amqp.codec import methods, replies, spec
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.frames import FRAME_MAX_DEFAULT, Event, FrameParser, Method
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable, TlsError
from celeriac.adapters.base.green import step_timeout_s
from celeriac.adapters.base.tls import tls_error

FRAME_MIN_BYTES = 4096
"""The frame size that every peer must accept."""
CHANNELS_MAX = 2047

_CAPABILITIES: Mapping[str, bool] = {
    "publisher_confirms": True,
    "consumer_cancel_notify": True,
    "exchange_exchange_bindings": True,
    "basic.nack": True,
    "authentication_failure_close": True,
    "consumer_priorities": True,
}
# The mechanisms tried, in order, if no login method is configured.
_PASSWORD_MECHANISMS = ("PLAIN", "AMQPLAIN")

_R = TypeVar("_R", bound=replies.Reply)


class HandshakeResult(NamedTuple):
    """The parameters negotiated with the server."""

    server: Mapping[str, Any]
    """The server's properties: product, version, capabilities and so on."""
    frame_max: int
    channels_max: int
    heartbeat_s: float
    """The heartbeat interval; 0 if heartbeats are off."""
    events: Sequence[Event]
    """Events that arrived after the last handshake reply."""
    login: Endpoint
    """The endpoint with the credentials that were used."""


class ClientIdentity(NamedTuple):
    """The connection name and heartbeat interval that the client announces."""

    name: str
    heartbeat_s: float
    hears_alarms: bool = True
    """Whether the server is to tell the connection when an alarm blocks it, and when that ends."""


def perform_handshake(
    sock: AmqpSocket,
    parser: FrameParser,
    address: AmqpAddress,
    endpoint: Endpoint,
    identity: ClientIdentity,
    deadline: float,
) -> HandshakeResult:
    """Log in and open the virtual host. Raises StoreUnavailable, StoreMisconfigured."""
    io = HandshakeIO(sock, parser, deadline)
    start = io.exchange(methods.PROTOCOL_HEADER, spec.Connection.Start)

    mechanism = _choose_mechanism(address, replies.as_text(start.mechanisms).split(), sock.peer)
    answer = _answer(mechanism, endpoint)
    tune = io.exchange(
        methods.connection_start_ok(_client_properties(identity), mechanism, answer), spec.Connection.Tune
    )
    if 0 < tune.frame_max < FRAME_MIN_BYTES:
        raise StoreMisconfigured(
            f"{sock.peer} limits frames to {tune.frame_max} bytes (frame_max), but AMQP needs {FRAME_MIN_BYTES}"
        )

    # The server sends 0 for a value that it does not limit.
    frame_max = min(tune.frame_max or FRAME_MAX_DEFAULT, FRAME_MAX_DEFAULT)
    channels_max = min(tune.channel_max or CHANNELS_MAX, CHANNELS_MAX)
    heartbeat_s = _negotiate_heartbeat(tune.heartbeat, identity.heartbeat_s)

    opening = methods.connection_tune_ok(channels_max, frame_max, int(heartbeat_s)) + methods.connection_open(
        address.vhost
    )
    io.exchange(opening, spec.Connection.OpenOk)
    parser.frame_max = frame_max
    # RabbitMQ adds its own headers and sends them even beyond the negotiated frame size. Refusing them would close the
    # connection of one worker after another, forever.
    parser.header_bytes_max = parser.body_bytes_max

    properties = {replies.as_text(name): value for name, value in (start.server_properties or {}).items()}
    return HandshakeResult(properties, frame_max, channels_max, heartbeat_s, io.rest, endpoint)


class HandshakeIO:
    """Synchronous request and reply on a socket that has no other traffic yet."""

    def __init__(self, sock: AmqpSocket, parser: FrameParser, deadline: float) -> None:
        self._sock = sock
        self._parser = parser
        self._deadline = deadline
        self.rest: list[Event] = []
        """The events that have been received and not consumed yet."""

    def exchange(self, data: bytes, expects: type[_R]) -> _R:
        """Write a request and return its reply. Raises StoreUnavailable, StoreMisconfigured."""
        try:
            self._sock.write(data, self._left())
            return self._answer(expects)
        except ProtocolError as exc:
            raise StoreMisconfigured(f"{self._sock.peer} is not an AMQP 0-9-1 server: {exc}") from exc
        except TimeoutError as exc:
            raise connection_error(f"{self._sock.peer} did not answer in time", maybe_done=False) from exc
        except (EOFError, OSError) as exc:
            # With TLS 1.3, the server refuses the client's certificate only after the TLS handshake.
            if error := tls_error(exc, self._sock.peer):
                raise error from exc
            # A TLS port responds to a plaintext protocol header only by closing the connection.
            hint = "; is that its TLS port (amqps://), or not an AMQP port?" if expects is spec.Connection.Start else ""
            raise connection_error(
                f"{self._sock.peer} closed the connection during the handshake{hint}", maybe_done=False
            ) from exc

    def _answer(self, expects: type[_R]) -> _R:
        while True:
            while self.rest:
                event = self.rest.pop(0)
                if not isinstance(event, Method):
                    continue
                parsed = replies.read_method(event)
                if isinstance(parsed, expects):
                    return parsed
                if isinstance(parsed, spec.Connection.Close):
                    raise _refusal_error(parsed.reply_code or 0, replies.as_text(parsed.reply_text), self._sock.peer)
                raise ProtocolError(f"received method {event.class_id}.{event.method_id} instead of {expects.NAME}")

            data = self._sock.read(self._left())
            if data is not None:
                self.rest.extend(self._parser.feed(data))
            elif time.monotonic() >= self._deadline:
                raise TimeoutError

    def _left(self) -> float:
        left_s = step_timeout_s(self._deadline)
        if left_s <= 0:
            raise TimeoutError
        return left_s


def _refusal_error(code: int, text: str, peer: str) -> Exception:
    if code == ACCESS_REFUSED and "login" in text.lower():
        return AccessRefused(
            f"{peer} refuses this user or password; correct the URL or the credential_provider (server reply: {code} "
            f"{text}). The user guest may only connect from the server's own machine"
        )
    return error_from_reply(code, text, peer)


def _choose_mechanism(address: AmqpAddress, offered: Sequence[str], peer: str) -> str:
    wanted = (address.login_method,) if address.login_method else _PASSWORD_MECHANISMS
    for each in wanted:
        if each in offered:
            return each

    advice = (
        "; it accepts certificates only: set broker_login_method to EXTERNAL, with certfile and keyfile in broker_use_ssl"
        if tuple(offered) == ("EXTERNAL",)
        else ""
    )
    raise StoreMisconfigured(
        f"{peer} does not accept login by {' or '.join(wanted)}; it offers {', '.join(offered) or 'nothing'}{advice}; "
        "see broker_login_method, and auth_mechanisms of the server"
    )


def _answer(mechanism: str, endpoint: Endpoint) -> bytes:
    """Return the credentials in the form of a SASL mechanism. EXTERNAL has none, as it uses the TLS certificate."""
    if mechanism == "PLAIN":
        return f"\0{endpoint.user}\0{endpoint.password}".encode()
    if mechanism == "AMQPLAIN":
        # A field table without its length prefix.
        return encode_table({"LOGIN": endpoint.user, "PASSWORD": endpoint.password})[4:]
    return b""


def _client_properties(identity: ClientIdentity) -> Mapping[str, Any]:
    return {
        "product": "Celeriac",
        "platform": f"Python {platform.python_version()}",
        "capabilities": {**_CAPABILITIES, "connection.blocked": identity.hears_alarms},
        "connection_name": identity.name,
    }


def _negotiate_heartbeat(offered_s: int, wanted_s: float) -> float:
    """Return the shorter interval in whole seconds, at least 1, or 0 if the client wants no heartbeats.

    If the server offers 0, the client's value is used.
    """
    if wanted_s <= 0:
        return 0.0
    ours = max(1, round(wanted_s))
    return float(min(offered_s, ours) if offered_s else ours)


_SHARE_MIN_S = 0.05
"""The least time that one server gets for its attempt, when several servers share the timeout."""


class OpenedConnection(NamedTuple):
    """A connection to one server that has completed its handshake."""

    endpoint: Endpoint
    sock: AmqpSocket
    parser: FrameParser
    handshake: HandshakeResult


def connect_to(
    address: AmqpAddress, endpoint: Endpoint, identity: ClientIdentity, timeout_s: float
) -> OpenedConnection:
    """Connect to one server. Raises StoreUnavailable, StoreMisconfigured."""
    spec.load()  # the import must not count as the server's time
    login = address.login(endpoint)
    deadline = time.monotonic() + timeout_s
    parser = FrameParser()
    sock = AmqpSocket((endpoint.host, endpoint.port), timeout_s, address.tls)
    try:
        handshake = perform_handshake(sock, parser, address, login, identity, deadline)
    except BaseException:
        sock.close()
        raise
    return OpenedConnection(endpoint, sock, parser, handshake)


def connect(
    address: AmqpAddress,
    order: Sequence[Endpoint],
    identity: ClientIdentity,
    deadline: float,
    on_failure: Callable[[Endpoint], None],
) -> OpenedConnection:
    """Connect to the first server that is reachable and completes the handshake.

    Args:
        address: The connection settings.
        order: The servers to try.
        identity: The connection name and requested heartbeat.
        deadline: The monotonic time limit for all attempts together.
        on_failure: Called with each server that was unavailable.

    Raises:
        StoreUnavailable: No server could be reached in time.
        StoreMisconfigured: A server rejected the settings. The others are not tried.
    """
    failed = connection_error(f"{order[0].peer} could not be reached in time", maybe_done=False)
    for index, endpoint in enumerate(order):
        left_s = deadline - time.monotonic()
        if left_s <= 0:
            break
        # With several servers, one dead host must not use up the whole timeout.
        share_s = left_s if index + 1 == len(order) else max(left_s / 2, _SHARE_MIN_S)
        try:
            return connect_to(address, endpoint, identity, share_s)
        except StoreUnavailable as exc:
            on_failure(endpoint)
            # A TLS error says more about the cause than a later server that cannot be reached.
            failed = failed if isinstance(failed, TlsError) else exc

    try:
        raise failed
    finally:
        del failed  # it refers to this frame, and the cycle would keep each attempt's buffer
