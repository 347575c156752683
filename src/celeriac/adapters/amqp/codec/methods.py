"""Encoders for the methods that a client sends. Each returns one complete frame.

A name that is too long raises EncodeError, which names the field.
"""

from __future__ import annotations

from collections.abc import Mapping
from struct import Struct
from typing import Any

from celeriac._core.model.errors import EncodeError
from celeriac.adapters.amqp.codec.fields import encode_short_string, encode_table

PROTOCOL_HEADER = b"AMQP\x00\x00\x09\x01"
"""The first bytes that a client sends."""
HEARTBEAT_FRAME = b"\x08\x00\x00\x00\x00\x00\x00\xce"
"""A complete heartbeat frame."""

_NO_TABLE = b"\x00\x00\x00\x00"
_TICKET = b"\x00\x00"
_TEXT_MAX = 255

_start = Struct(">BHIHH").pack
_ack = Struct(">BHIHHQBB").pack
_u16 = Struct(">H").pack
_u32 = Struct(">I").pack
_tune = Struct(">HIH").pack
_qos = Struct(">IHB").pack
_pair = Struct(">HH").pack


def method_frame(channel: int, class_id: int, method_id: int, args: bytes = b"") -> bytes:
    """Encode a method frame from already encoded arguments."""
    return _start(1, channel, len(args) + 4, class_id, method_id) + args + b"\xce"


def _bits(*bits: bool) -> bytes:
    return bytes((sum(1 << position for position, bit in enumerate(bits) if bit),))


def _table(arguments: Mapping[str, Any] | None) -> bytes:
    if not arguments:
        return _NO_TABLE
    try:
        return encode_table(arguments)
    except EncodeError as exc:
        raise EncodeError(f"arguments{'' if str(exc).startswith('[') else ': '}{exc}") from exc.__cause__


def _long(data: bytes) -> bytes:
    return _u32(len(data)) + data


def _truncate(text: str) -> str:
    """Truncate human-readable text to the maximum size of a short string."""
    return text.encode()[:_TEXT_MAX].decode("utf-8", "ignore")


# --------------------------------------------------------------------------------------------------- connections


def connection_start_ok(properties: Mapping[str, Any], mechanism: str, response: bytes, locale: str = "en_US") -> bytes:
    """Encode connection.start-ok: the client's properties and its first authentication response."""
    args = (
        _table(properties)
        + encode_short_string("login_method", mechanism)
        + _long(response)
        + encode_short_string("locale", locale)
    )
    return method_frame(0, 10, 11, args)


def connection_tune_ok(channel_max: int, frame_max: int, heartbeat_s: int) -> bytes:
    """Encode connection.tune-ok. A server rejects a `channel_max` of 0 or one above its own offer."""
    return method_frame(0, 10, 31, _tune(channel_max, frame_max, heartbeat_s))


def connection_open(vhost: str) -> bytes:
    """Encode connection.open for a virtual host."""
    return method_frame(0, 10, 40, encode_short_string("virtual host", vhost) + b"\x00\x00")


def connection_close(code: int = 200, text: str = "") -> bytes:
    """Encode connection.close. The server replies with connection.close-ok."""
    return method_frame(0, 10, 50, _u16(code) + encode_short_string("text", _truncate(text)) + _pair(0, 0))


def connection_close_ok() -> bytes:
    """Encode the reply to a server's connection.close."""
    return method_frame(0, 10, 51)


def connection_update_secret(secret: str) -> bytes:
    """Encode connection.update-secret. A server that refuses the new secret closes the connection."""
    return method_frame(0, 10, 70, _long(secret.encode()) + encode_short_string("reason", "token renewal"))


# ------------------------------------------------------------------------------------------------------ channels


def channel_open(channel: int) -> bytes:
    """Encode channel.open."""
    return method_frame(channel, 20, 10, b"\x00")


def channel_close(channel: int, code: int = 200, text: str = "") -> bytes:
    """Encode channel.close. The server requeues the channel's unacknowledged messages."""
    return method_frame(channel, 20, 40, _u16(code) + encode_short_string("text", _truncate(text)) + _pair(0, 0))


def channel_close_ok(channel: int) -> bytes:
    """Encode the reply to a server's channel.close."""
    return method_frame(channel, 20, 41)


def channel_flow_ok(channel: int, active: bool) -> bytes:
    """Encode the reply to a server's channel.flow, which pauses or resumes the channel."""
    return method_frame(channel, 20, 21, _bits(active))


def confirm_select(channel: int, *, nowait: bool = False) -> bytes:
    """Encode confirm.select, which enables publisher confirms on the channel. Messages are numbered from 1."""
    return method_frame(channel, 85, 10, _bits(nowait))


# ----------------------------------------------------------------------------------------------------- exchanges


def exchange_declare(
    channel: int,
    name: str,
    kind: str,
    *,
    durable: bool = True,
    auto_delete: bool = False,
    nowait: bool = False,
    arguments: Mapping[str, Any] | None = None,
) -> bytes:
    """Encode exchange.declare, which creates the exchange. An existing one must have the same settings."""
    names = encode_short_string("exchange", name) + encode_short_string("exchange type", kind)
    bits = _bits(False, durable, auto_delete, False, nowait)
    return method_frame(channel, 40, 10, _TICKET + names + bits + _table(arguments))


def exchange_declare_passive(channel: int, name: str) -> bytes:
    """Encode a passive exchange.declare. If the exchange is missing, the server closes the channel (404)."""
    names = encode_short_string("exchange", name) + encode_short_string("exchange type", "")
    return method_frame(channel, 40, 10, _TICKET + names + _bits(True) + _NO_TABLE)


def exchange_bind(
    channel: int,
    destination: str,
    source: str,
    routing_key: str,
    *,
    nowait: bool = False,
    arguments: Mapping[str, Any] | None = None,
) -> bytes:
    """Encode exchange.bind, which routes matching messages from the exchange `source` to the exchange `destination`."""
    names = encode_short_string("exchange", destination) + encode_short_string("exchange", source)
    key = encode_short_string("routing_key", routing_key)
    return method_frame(channel, 40, 30, _TICKET + names + key + _bits(nowait) + _table(arguments))


# -------------------------------------------------------------------------------------------------------- queues


def queue_declare(
    channel: int,
    name: str,
    *,
    durable: bool = True,
    exclusive: bool = False,
    auto_delete: bool = False,
    nowait: bool = False,
    arguments: Mapping[str, Any] | None = None,
) -> bytes:
    """Encode queue.declare, which creates the queue.

    If an existing queue has other settings, the server closes the channel (406). If `name` is empty, the server
    generates one.
    """
    bits = _bits(False, durable, exclusive, auto_delete, nowait)
    return method_frame(channel, 50, 10, _TICKET + encode_short_string("queue", name) + bits + _table(arguments))


def queue_declare_passive(channel: int, name: str) -> bytes:
    """Encode a passive queue.declare to get a queue's counts. If it is missing, the server closes the channel (404)."""
    return method_frame(channel, 50, 10, _TICKET + encode_short_string("queue", name) + _bits(True) + _NO_TABLE)


def queue_bind(
    channel: int,
    queue: str,
    exchange: str,
    routing_key: str,
    *,
    nowait: bool = False,
    arguments: Mapping[str, Any] | None = None,
) -> bytes:
    """Encode queue.bind, which routes matching messages from the exchange to the queue."""
    names = (
        encode_short_string("queue", queue)
        + encode_short_string("exchange", exchange)
        + encode_short_string("routing_key", routing_key)
    )
    return method_frame(channel, 50, 20, _TICKET + names + _bits(nowait) + _table(arguments))


def queue_purge(channel: int, name: str, *, nowait: bool = False) -> bytes:
    """Encode queue.purge, which deletes the ready messages of a queue."""
    return method_frame(channel, 50, 30, _TICKET + encode_short_string("queue", name) + _bits(nowait))


def queue_delete(
    channel: int, name: str, *, if_unused: bool = False, if_empty: bool = False, nowait: bool = False
) -> bytes:
    """Encode queue.delete, which also deletes the messages. A missing queue is not an error."""
    bits = _bits(if_unused, if_empty, nowait)
    return method_frame(channel, 50, 40, _TICKET + encode_short_string("queue", name) + bits)


# ------------------------------------------------------------------------------------------------------ messages


def basic_qos(channel: int, prefetch: int) -> bytes:
    """Encode basic.qos, which limits the unacknowledged messages of each later consumer. 0 means no limit."""
    return method_frame(channel, 60, 10, _qos(0, prefetch, 0))


def basic_consume(
    channel: int,
    queue: str,
    tag: str,
    *,
    no_ack: bool = False,
    exclusive: bool = False,
    nowait: bool = False,
    arguments: Mapping[str, Any] | None = None,
) -> bytes:
    """Encode basic.consume, which starts a consumer."""
    names = encode_short_string("queue", queue) + encode_short_string("consumer tag", tag)
    bits = _bits(False, no_ack, exclusive, nowait)
    return method_frame(channel, 60, 20, _TICKET + names + bits + _table(arguments))


def basic_cancel(channel: int, tag: str, *, nowait: bool = False) -> bytes:
    """Encode basic.cancel, which stops a consumer. Deliveries that arrive before the reply are still valid."""
    return method_frame(channel, 60, 30, encode_short_string("consumer tag", tag) + _bits(nowait))


def basic_get(channel: int, queue: str, *, no_ack: bool = False) -> bytes:
    """Encode basic.get, which fetches one message if there is one."""
    return method_frame(channel, 60, 70, _TICKET + encode_short_string("queue", queue) + _bits(no_ack))


def basic_ack(channel: int, tag: int, multiple: bool = False) -> bytes:
    """Encode basic.ack for this delivery, or with `multiple` for all up to it."""
    return _ack(1, channel, 13, 60, 80, tag, multiple, 0xCE)


def basic_nack(channel: int, tag: int, multiple: bool = False, requeue: bool = True) -> bytes:
    """Encode basic.nack for this delivery, or with `multiple` for all up to it.

    Without `requeue`, the messages go to the dead-letter exchange, or are discarded if there is none.
    """
    return _ack(1, channel, 13, 60, 120, tag, multiple + 2 * requeue, 0xCE)
