"""Conversion between broadcast messages (see `celeriac._core.wire.broadcast`) and Celery's AMQP form of them.

The bus carries remote control and events as bytes. Usually those bytes are an envelope, with the body in base64, the
content type, the headers and the properties. On RabbitMQ, Celery sends these parts in the fields of an AMQP message
instead, so an envelope is taken apart for sending, and put together again on arrival.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from celeriac._core.model.errors import DecodeError, EncodeError
from celeriac._core.wire.envelope import from_base64, to_base64
from celeriac._core.wire.envelope_parts import EnvelopeFields, parse_envelope_lenient
from celeriac._core.wire.headers import decode_mapping
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.frames import Deliver
from celeriac.adapters.amqp.codec.properties import Properties, decode_properties
from celeriac.adapters.amqp.messages.headers import json_to_table_entries, table_to_json

RAW_CONTENT_TYPE = "application/x-celeriac"
"""Content type of bus data that is not a broadcast envelope and is sent unchanged."""
_ENVELOPE_PREFIX = b'{"body": "'
"""The first bytes of a broadcast envelope."""
_SHORT_BODY = b"\x00"
"""The stand-in for the real body while an envelope is parsed."""
_PERSISTENT = 2
_LENGTH_BYTES = 4

_encode = msgspec.json.Encoder().encode


def encode_broadcast(data: bytes) -> tuple[Properties, bytes]:
    """Convert bus data to AMQP properties and a body.

    A broadcast envelope is written as Celery writes it, with its headers in the header table. Other data, and envelopes
    whose headers no table can represent, are sent as raw bytes.
    """
    parts = _parse_envelope(data) if data.startswith(_ENVELOPE_PREFIX) else ""
    if isinstance(parts, EnvelopeFields):
        try:
            return _properties(parts), parts.body
        except (EncodeError, DecodeError):
            pass  # fall back to raw bytes, which Celeriac's subscribers can read
    return Properties(content_type=RAW_CONTENT_TYPE, headers=bytes(_LENGTH_BYTES), delivery_mode=1, priority=0), data


def _parse_envelope(data: bytes) -> EnvelopeFields | str:
    """Return the fields of an envelope, or an error message if it is unreadable.

    The body of a batch of events is long. To spare the parser that, the envelope is parsed with a short body in its
    place, and the real body is decoded separately. If that fails, the whole envelope is parsed as it is.
    """
    body_at = len(_ENVELOPE_PREFIX)
    body_end = data.find(b'"', body_at)
    parts = parse_envelope_lenient(_ENVELOPE_PREFIX + to_base64(_SHORT_BODY) + data[body_end:])
    if isinstance(parts, EnvelopeFields) and parts.body == _SHORT_BODY:
        with suppress(ValueError):  # it has escapes, or is invalid
            return replace(parts, body=from_base64(data[body_at:body_end], validate=True))
    return parse_envelope_lenient(data)


def _properties(parts: EnvelopeFields) -> Properties:
    entries = json_to_table_entries(parts.headers)
    others = decode_mapping("properties", parts.properties)
    mode = others.get("delivery_mode", _PERSISTENT)
    return Properties(
        content_type=parts.content_type,
        content_encoding=parts.content_encoding,
        headers=len(entries).to_bytes(_LENGTH_BYTES, "big") + entries,
        delivery_mode=mode if mode in (1, _PERSISTENT) else _PERSISTENT,
        priority=0,
        correlation_id=parts.correlation_id,
        reply_to=parts.reply_to,
    )


def decode_broadcast(deliver: Deliver) -> bytes:
    """Convert a delivery to bus data, as the inverse of `encode_broadcast`. A message from Celery becomes an envelope.

    Raises:
        ProtocolError: The headers cannot be decoded.
    """
    _, sent = decode_properties(deliver.header)
    if sent.content_type == RAW_CONTENT_TYPE:
        return deliver.body

    try:
        headers = table_to_json(sent.table())
    except RecursionError:
        raise ProtocolError("headers are nested too deeply") from None

    fields: dict[str, Any] = {"delivery_mode": sent.delivery_mode or 1}
    for name in ("correlation_id", "reply_to"):
        if getattr(sent, name):
            fields[name] = getattr(sent, name)
    fields["delivery_info"] = {"exchange": deliver.exchange, "routing_key": deliver.routing_key}
    fields |= {"priority": sent.priority or 0, "body_encoding": "base64", "delivery_tag": str(uuid4())}

    return b"".join(
        (
            _ENVELOPE_PREFIX,
            to_base64(deliver.body),
            b'", "content-encoding": ',
            _encode(sent.content_encoding or "utf-8"),
            b', "content-type": ',
            _encode(sent.content_type or "application/json"),
            b', "headers": ',
            headers,
            b', "properties": ',
            _encode(fields),
            b"}",
        )
    )
