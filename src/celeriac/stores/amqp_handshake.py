"""The first words with an AMQP server: who we are, what both can, and the virtual host."""

from __future__ import annotations

import platform
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from celeriac.stores.amqp_address import AmqpAddress, Endpoint
from celeriac.stores.amqp_errors import ACCESS_REFUSED, fault, lost
from celeriac.stores.amqp_socket import AmqpSocket
from celeriac.stores.faults import StoreMisconfigured
from celeriac.wire.amqp import methods, replies
from celeriac.wire.amqp.errors import ProtocolError
from celeriac.wire.amqp.fields import encode_table
from celeriac.wire.amqp.frames import Event, Method, Parser

FRAME_MAX_BYTES = 131072
FRAME_MIN_BYTES = 4096
"""So much every peer takes."""
CHANNELS_MAX = 2047

_CAPABILITIES: Mapping[str, bool] = {
    "publisher_confirms": True,
    "consumer_cancel_notify": True,
    "exchange_exchange_bindings": True,
    "basic.nack": True,
    "connection.blocked": True,
    "authentication_failure_close": True,
    "consumer_priorities": True,
}
# What is asked for where the address says nothing, in this order.
_PASSWORD_MECHANISMS = ("PLAIN", "AMQPLAIN")


class Greeted(NamedTuple):
    """What both sides have agreed on."""

    server: Mapping[str, Any]
    """What the server says of itself: product, version, capabilities and the like."""
    frame_max: int
    channels_max: int
    heartbeat_s: float
    """0: none."""
    events: Sequence[Event]
    """What came behind the last word."""


class Who(NamedTuple):
    """How a connection shows itself."""

    name: str
    heartbeat_s: float


def greet(
    sock: AmqpSocket, parser: Parser, address: AmqpAddress, endpoint: Endpoint, who: Who, deadline: float
) -> Greeted:
    """Log in and enter the virtual host. Raises StoreUnavailable, StoreMisconfigured."""
    talk = _Talk(sock, parser, deadline)
    start = talk.exchange(methods.PROTOCOL_HEADER, replies.CONNECTION_START)
    assert isinstance(start, replies.Start)
    mechanism = _mechanism(address, start.mechanisms, sock.where)
    answer = _answer(mechanism, endpoint)
    tune = talk.exchange(methods.connection_start_ok(_about(who.name), mechanism, answer), replies.CONNECTION_TUNE)
    assert isinstance(tune, replies.Tune)
    if 0 < tune.frame_max < FRAME_MIN_BYTES:
        raise StoreMisconfigured(
            f"{sock.where} takes frames of {tune.frame_max} bytes at most (frame_max), and AMQP needs {FRAME_MIN_BYTES}"
        )
    frame_max = min(tune.frame_max or FRAME_MAX_BYTES, FRAME_MAX_BYTES)
    channels_max = min(tune.channel_max or CHANNELS_MAX, CHANNELS_MAX)
    heartbeat_s = _agreed(tune.heartbeat_s, who.heartbeat_s)
    opening = methods.connection_tune_ok(channels_max, frame_max, int(heartbeat_s)) + methods.connection_open(
        address.vhost
    )
    talk.exchange(opening, replies.CONNECTION_OPEN_OK)
    parser.frame_max = frame_max
    # RabbitMQ adds headers of its own and sends them whatever was agreed on. To refuse them would end the connection of one
    # worker after the other, for ever.
    parser.header_bytes_max = parser.body_bytes_max
    return Greeted(start.properties, frame_max, channels_max, heartbeat_s, talk.rest)


class _Talk:
    """Question and answer, before anything else can come."""

    def __init__(self, sock: AmqpSocket, parser: Parser, deadline: float) -> None:
        self._sock = sock
        self._parser = parser
        self._deadline = deadline
        self.rest: list[Event] = []
        self._asked = (0, 0)

    def exchange(self, data: bytes, expects: replies.Kind) -> replies.Reply:
        try:
            self._sock.write(data, self._left())
            return self._answer(expects)
        except ProtocolError as exc:
            raise StoreMisconfigured(f"{self._sock.where} is no AMQP 0-9-1 server: {exc}") from exc
        except TimeoutError as exc:
            raise lost(f"{self._sock.where} did not answer in time", maybe_done=False) from exc
        except (EOFError, OSError) as exc:
            # No port of TLS speaks before it was greeted, so this is all it says to the wrong greeting.
            hint = (
                "; is that its TLS port (amqps://), or no AMQP port at all?"
                if expects == replies.CONNECTION_START
                else ""
            )
            raise lost(f"{self._sock.where} broke off while it was greeted{hint}", maybe_done=False) from exc

    def _answer(self, expects: replies.Kind) -> replies.Reply:
        while True:
            while self.rest:
                event = self.rest.pop(0)
                if not isinstance(event, Method):
                    continue
                kind = (event.class_id, event.method_id)
                said = replies.read_method(event)
                if kind == expects:
                    return said
                if isinstance(said, replies.Close) and kind == replies.CONNECTION_CLOSE:
                    raise _refused(said.code, said.text, self._sock.where)
                raise ProtocolError(f"it says {kind} when {expects} was its turn")
            data = self._sock.read(self._left())
            if data is not None:
                self.rest.extend(self._parser.feed(data))

    def _left(self) -> float:
        left_s = self._deadline - time.monotonic()
        if left_s <= 0:
            raise TimeoutError
        return left_s


def _refused(code: int, text: str, where: str) -> Exception:
    if code == ACCESS_REFUSED and "login" in text.lower():
        return StoreMisconfigured(
            f"{where} refuses this user or password; correct the address (it says: {code} {text}). The user guest may "
            "come from the server's own machine only"
        )
    return fault(code, text, where)


def _mechanism(address: AmqpAddress, offered: Sequence[str], where: str) -> str:
    wanted = (address.login_method,) if address.login_method else _PASSWORD_MECHANISMS
    for each in wanted:
        if each in offered:
            return each
    advice = (
        "; it takes certificates only: set broker_login_method to EXTERNAL, with certfile and keyfile in broker_use_ssl"
        if tuple(offered) == ("EXTERNAL",)
        else ""
    )
    raise StoreMisconfigured(
        f"{where} lets nobody in by {' or '.join(wanted)}, but by {', '.join(offered) or 'nothing'}{advice}; "
        "see broker_login_method, and auth_mechanisms of the server"
    )


def _answer(mechanism: str, endpoint: Endpoint) -> bytes:
    if mechanism == "PLAIN":
        return f"\0{endpoint.user}\0{endpoint.password}".encode()
    if mechanism == "AMQPLAIN":
        # A table without the length in front.
        return encode_table({"LOGIN": endpoint.user, "PASSWORD": endpoint.password})[4:]
    return b""


def _about(name: str) -> Mapping[str, Any]:
    return {
        "product": "Celeriac",
        "platform": f"Python {platform.python_version()}",
        "capabilities": dict(_CAPABILITIES),
        "connection_name": name,
    }


def _agreed(offered_s: int, wanted_s: float) -> float:
    """The shorter one; whole seconds, at least one; 0 if we want none. A server that wants none gets what we want."""
    if wanted_s <= 0:
        return 0.0
    ours = max(1, round(wanted_s))
    return float(min(offered_s, ours) if offered_s else ours)
