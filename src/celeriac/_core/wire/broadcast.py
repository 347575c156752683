"""Broadcast messages and replies, in the envelope of `celeriac._core.wire.envelope` without its marker."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple
from uuid import uuid4

from celeriac._core.model.errors import DecodeError
from celeriac._core.model.ports import Serializer
from celeriac._core.wire.envelope import to_base64
from celeriac._core.wire.envelope_parts import parse_envelope_lenient
from celeriac._core.wire.headers import compression_of, decode_mapping
from celeriac._core.wire.serialization.json import encode_text
from celeriac._core.wire.serialization.serializers import ACCEPT_DEFAULT, JSON, load_body

_DECOMPRESSED_MAX = 4 * 1024 * 1024
"""Maximum decompressed body size. Receivers limit the message size, and compression must not defeat that limit."""


class BroadcastMessage(NamedTuple):
    """A control request, a reply or an event."""

    body: Any
    headers: Mapping[str, Any]
    exchange: str
    routing_key: str


def encode_broadcast_envelope(
    body: Any,
    headers: Mapping[str, Any],
    *,
    exchange: str,
    routing_key: str = "",
    tag: str = "",
    persistent: bool = False,
    serializer: Serializer = JSON,
) -> bytes:
    """Encode a broadcast message as an envelope.

    Args:
        body: The value to send. Bytes are treated as already serialized.
        headers: The headers, which are always encoded as JSON.
        exchange: The exchange recorded in the delivery info.
        routing_key: The routing key recorded in the delivery info.
        tag: The delivery tag, as in `encode_envelope`. Generated if empty.
        persistent: True for requests; False for replies and events.
        serializer: The serializer for the body.

    Raises:
        EncodeError: The body or a header cannot be serialized.
    """
    data = body if isinstance(body, bytes) else serializer.dumps(body)
    tag = tag or str(uuid4())
    info = encode_text({"exchange": exchange, "routing_key": routing_key})
    rest = (
        f'", "content-encoding": "{serializer.content_encoding}", '
        f'"content-type": "{serializer.content_type}", '
        f'"headers": {encode_text(dict(headers))}, "properties": {{"delivery_mode": {2 if persistent else 1}, '
        f'"delivery_info": {info}, "priority": 0, "body_encoding": "base64", "delivery_tag": "{tag}"}}}}'
    )
    return b"".join((b'{"body": "', to_base64(data), rest.encode("ascii")))


def decode_broadcast_envelope(raw: bytes, accept: Collection[str] = ACCEPT_DEFAULT) -> BroadcastMessage:
    """Decode a broadcast message from any client. May raise `DecodeError` or `ContentDisallowed`."""
    parts = parse_envelope_lenient(raw)
    if isinstance(parts, str):
        raise DecodeError(parts)
    headers = decode_mapping("headers", parts.headers)
    compression = compression_of(headers)
    body = load_body(parts.body, parts.content_type, parts.content_encoding, compression, accept, _DECOMPRESSED_MAX)
    return BroadcastMessage(body, headers, parts.exchange, parts.routing_key)
