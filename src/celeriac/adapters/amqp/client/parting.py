"""Leaving messages for a server that has a resource alarm, when this process is about to exit.

During an alarm the server reads nothing from a connection that publishes, but its operating system still buffers what
arrives. The server reads that when the alarm ends, even if the client has gone, provided that it has not noticed. It
would notice as soon as it wrote to the closed socket. So these messages get a connection of their own, on which the
server has no reason to write: it has no heartbeats, no confirms, and no notices of alarms.

Nothing confirms that the messages arrive. The buffers are bounded, and a proxy may end the connection first.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import closing, suppress
from itertools import accumulate

from celeriac.adapters.amqp.client.handshake import ClientIdentity, HandshakeIO, connect
from celeriac.adapters.amqp.client.publisher import PROBE, Outgoing
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.publishing import publish_frames

_IDENTITY = ClientIdentity("celeriac-parting", heartbeat_s=0.0, hears_alarms=False)
_CHANNEL = 1
_CONNECT_S = 2.0
_FULL_AFTER_S = 0.2
"""A socket that has taken nothing for this long is full."""
_FILLERS = 1000
"""How many messages for no queue follow the real ones.

When the server reaches the end of the stream, it drops the messages that it has read and not yet routed. Its flow
control lets it read 400 messages ahead by default, so those are then all fillers.
"""
_BYTES_MAX = 8 << 20
"""More than a socket's buffers usually hold. It bounds the write if the alarm has just ended and the network is slow."""


def leave_messages(address: AmqpAddress, items: Sequence[Outgoing]) -> int:
    """Write as many messages as a new socket takes, the smallest first, and return their number.

    Raises:
        StoreUnavailable: No server could be reached in time.
        StoreMisconfigured: A server has rejected the settings.
    """
    deadline = time.monotonic() + _CONNECT_S
    opened = connect(address, address.endpoints, _IDENTITY, deadline, on_failure=lambda _: None)

    with closing(opened.sock) as sock:
        HandshakeIO(sock, opened.parser, deadline).exchange(methods.channel_open(_CHANNEL), spec.Channel.OpenOk)

        frame_max = opened.handshake.frame_max
        frames = [
            publish_frames(_CHANNEL, one.exchange, one.routing_key, one.properties, one.body, frame_max, False)
            for one in sorted(items, key=lambda one: len(one.body))
        ]
        filler = publish_frames(_CHANNEL, "", PROBE.routing_key, PROBE.properties, PROBE.body, frame_max, False)
        data = b"".join(frames) + filler * _FILLERS
        with suppress(OSError):  # the socket is full or broken, and the server ignores an incomplete message
            sock.write(data[:_BYTES_MAX], _FULL_AFTER_S)

        return bisect_right(list(accumulate(map(len, frames))), sock.wrote_bytes)
