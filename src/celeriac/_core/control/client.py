"""Sending of control requests over a `Bus`, and collection of the replies.

The *bus* is the broadcast channel of a broker. All nodes listen on one topic of it for requests, such as ``ping``. A
caller that wants replies subscribes to a topic of its own, and names that topic in the request. The request also has a
random `ticket`, which each reply repeats.
"""

from __future__ import annotations

import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.control.messages import (
    CONTROL_NAME,
    MalformedMessage,
    Reply,
    Request,
    control_topic,
    decode_reply,
    encode_request,
    reply_topic,
)
from celeriac._core.model.errors import BrokerRejected, ImproperlyConfigured, OperationalError
from celeriac._core.model.ports import Bus
from celeriac._core.model.times.logical_clock import LogicalClock
from celeriac._core.wire.serialization.serializers import ACCEPT_DEFAULT

NO_REPLY_TTL_S = 10.0
"""How long a request without a reply stays valid. A node that is stalled for longer ignores it."""
_RECEIVE_S = 1.0
"""The longest single wait for replies."""


class ControlReplies(Struct, frozen=True):
    """The replies to one request."""

    replies: tuple[Reply, ...]
    listeners: int | None
    """The number of nodes that received the request, or None if the broker cannot count them."""


class ControlChannel(Struct, frozen=True):
    """The bus and the settings with which a process exchanges control messages."""

    bus: Bus
    clock: LogicalClock
    name: str = CONTROL_NAME
    """The prefix of the control topics."""
    accept: Collection[str] = ACCEPT_DEFAULT
    """The serializers accepted for replies. Requests are encoded with one of them."""
    list_listeners: Callable[[], Collection[str]] = tuple
    """For a bus that cannot count the listening nodes: returns a name for each of them, or none if they are unknown."""


def _stamped(channel: ControlChannel, request: Request, life_s: float) -> Request:
    """Return the request with the next value of the logical clock, and with an expiry `life_s` seconds from now.

    The expiry is given by this machine's clock and, if possible, also by the clock of the bus's server. A node can read
    the server's clock too, so that second time holds even if the clocks of the two machines differ.
    """
    bus_clock = channel.bus.clock
    on_bus = None
    if bus_clock is not None:
        # The server may refuse to tell its time. Nodes then compare their clock with this machine's.
        with suppress(BrokerRejected, ImproperlyConfigured):
            bus_clock.measure_if_due()
            on_bus = bus_clock.now() + life_s
    return replace(request, expires_at=time.time() + life_s, expires_at_on_bus=on_bus, clock=channel.clock.forward())


def send_request(channel: ControlChannel, request: Request) -> int | None:
    """Broadcast a request without waiting for replies.

    Returns:
        The number of nodes that received it, or None if the broker cannot count them.

    Raises:
        BrokerUnavailable: The broker cannot be reached.
        EncodeError: An argument cannot be serialized.
    """
    topic = control_topic(channel.name)
    stamped = _stamped(channel, request, NO_REPLY_TTL_S)
    return channel.bus.publish_topic(topic, encode_request(stamped, topic, channel.accept))


def request_replies(
    channel: ControlChannel,
    request: Request,
    timeout_s: float,
    limit: int | None = None,
    on_reply: Callable[[Reply], object] | None = None,
    life_s: float = 0.0,
    *,
    is_listening: bool = False,
) -> ControlReplies:
    """Send a request and collect up to `limit` replies, waiting at most `timeout_s` seconds.

    Returns early when every listening node, or every node in `destination`, has replied. The request is valid for
    `timeout_s` or `life_s`, whichever is longer. Raises the same errors as `send_request`.
    `is_listening` means that the caller is one of the listening nodes, and will not reply.
    """
    bus = channel.bus
    ticket = str(uuid.uuid4())
    topic = control_topic(channel.name)
    reply_to = reply_topic(str(uuid.uuid4()), channel.name)

    deadline = time.monotonic() + timeout_s
    stamped = _stamped(channel, replace(request, ticket=ticket, reply_to=reply_to), max(timeout_s, life_s))
    encoded = encode_request(stamped, topic, channel.accept)

    subscription = bus.subscribe([reply_to])
    try:
        listeners = bus.publish_topic(topic, encoded)
        if listeners and is_listening:
            listeners -= 1

        # The wait ends at the smallest known number of replies. If the bus cannot count its listeners, it also ends
        # when every node in `expected_nodes` has replied. Several nodes may have one name, so the names are counted.
        enough = [count for count in (limit, listeners) if count is not None]
        if request.destination is not None:
            enough.append(len(set(request.destination)))
        wanted = min(enough, default=None)
        expected_nodes = Counter(channel.list_listeners() if listeners is None else ())

        replies: list[Reply] = []
        while wanted is None or len(replies) < wanted:
            left_s = deadline - time.monotonic()
            have_all_replied = bool(expected_nodes) and expected_nodes <= Counter(reply.node for reply in replies)
            if left_s <= 0 or have_all_replied:
                break

            for _, data in subscription.receive(min(left_s, _RECEIVE_S)):
                # A malformed reply did not come from a node.
                with suppress(MalformedMessage):
                    reply = decode_reply(data, channel.accept)
                    if reply.ticket == ticket:
                        channel.clock.adjust(reply.clock)
                        replies.append(reply)
                        if on_reply is not None:
                            on_reply(reply)
        return ControlReplies(tuple(replies if limit is None else replies[:limit]), listeners)
    finally:
        # A subscription that cannot be deleted now expires by itself.
        with suppress(OperationalError):
            subscription.close()
