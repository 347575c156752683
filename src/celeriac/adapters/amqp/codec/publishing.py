"""Encoding of outgoing messages: the method, content header and body frames, joined for a single write."""

from __future__ import annotations

from functools import lru_cache
from struct import Struct

from celeriac._core.model.errors import BrokerRejected
from celeriac.adapters.amqp.codec.frames import OVERHEAD
from celeriac.adapters.amqp.codec.methods import basic_publish

_DESTINATIONS_MAX = 1000
"""Maximum number of cached destinations. A process normally publishes to few."""
_HEAD_BYTES = 12
"""Size of a content header up to its property flags."""

_sized = Struct(">IHHQ").pack
_frame = Struct(">BHI").pack


def publish_frames(
    channel: int,
    exchange: str,
    routing_key: str,
    properties: bytes,
    body: bytes,
    frame_max: int,
    mandatory: bool = True,
) -> bytes:
    """Return the frames that publish one message. `properties` comes from `encode_properties` or `encode_message`.

    Raises:
        EncodeError: The exchange name or routing key is too long.
        BrokerRejected: The headers do not fit into one frame.
    """
    begin = _method_prefix(channel, exchange, routing_key, mandatory)
    size = len(body)
    head = len(properties) + _HEAD_BYTES
    most = frame_max - OVERHEAD
    if head > most:
        raise BrokerRejected(
            f"the headers take {head} bytes, and this connection's frames hold {most}; use smaller headers"
        )

    # 60 is the class of `basic`, 3 the kind of a body frame, and 0xCE ends every frame.
    pieces = [begin, _sized(head, 60, 0, size), properties, b"\xce"]
    for at in range(0, size, most):
        piece = body[at : at + most]
        pieces += (_frame(3, channel, len(piece)), piece, b"\xce")
    return b"".join(pieces)


@lru_cache(_DESTINATIONS_MAX)
def _method_prefix(channel: int, exchange: str, routing_key: str, mandatory: bool) -> bytes:
    """Return the basic.publish frame, and the start of the header frame up to its size field."""
    method = basic_publish(channel, exchange, routing_key, mandatory=mandatory)
    return method + b"\x02" + channel.to_bytes(2, "big")
