"""Encoders for the methods that a client sends. Each returns one complete frame.

`pika.spec` has the layouts. The ``arguments`` of queues, exchanges, bindings and consumers come from users, and are
encoded by `fields.py`, as headers are. pika refuses some of their values, such as floats before its version 1.5, and
gives large integers another type than Celery does.

A name that is too long raises EncodeError, which names the field.
"""

from __future__ import annotations

from collections.abc import Mapping
from struct import Struct
from typing import TYPE_CHECKING, Any

from celeriac._core.model.errors import EncodeError
from celeriac.adapters.amqp.codec import spec
from celeriac.adapters.amqp.codec.fields import encode_short_string, encode_table

if TYPE_CHECKING:
    from pika.amqp_object import Method

PROTOCOL_HEADER = b"AMQP\x00\x00\x09\x01"
"""The first bytes that a client sends."""
HEARTBEAT_FRAME = b"\x08\x00\x00\x00\x00\x00\x00\xce"
"""A complete heartbeat frame."""

_EMPTY_TABLE = bytes(4)

_start = Struct(">BHII").pack
_ack = Struct(">BHIHHQBB").pack


def method_frame(channel: int, class_id: int, method_id: int, args: bytes = b"") -> bytes:
    """Encode a method frame from already encoded arguments."""
    return _frame(channel, class_id << 16 | method_id, args)


def _frame(channel: int, index: int | None, args: bytes) -> bytes:
    """Encode a method frame. As in pika, `index` has the class id in its upper 16 bits, and then the method id."""
    # The frame has its kind (1 for a method), the channel, the size of the payload, the payload and an end marker.
    return _start(1, channel, len(args) + 4, index) + args + b"\xce"


def _encode(channel: int, method: Method, arguments: Mapping[str, Any] | None = None) -> bytes:
    """Encode a method frame. `arguments` replaces the empty table that the method ends with."""
    args = b"".join(method.encode())
    if arguments:
        assert args.endswith(_EMPTY_TABLE), method
        args = args.removesuffix(_EMPTY_TABLE) + _table(arguments)
    return _frame(channel, method.INDEX, args)


def _table(arguments: Mapping[str, Any]) -> bytes:
    try:
        return encode_table(arguments)
    except EncodeError as exc:
        raise EncodeError(f"arguments{'' if str(exc).startswith('[') else ': '}{exc}") from exc.__cause__


def _name(field: str, name: str) -> bytes:
    """Return a name as UTF-8. Unlike pika's error for an invalid name, the EncodeError names the field."""
    return encode_short_string(field, name)[1:]


# --------------------------------------------------------------------------------------------------- connections


def connection_start_ok(properties: Mapping[str, Any], mechanism: str, response: bytes, locale: str = "en_US") -> bytes:
    """Encode connection.start-ok: the client's properties and its first authentication response."""
    method = spec.Connection.StartOk(
        client_properties=dict(properties), mechanism=mechanism, response=response, locale=locale
    )
    return _encode(0, method)


def connection_tune_ok(channel_max: int, frame_max: int, heartbeat_s: int) -> bytes:
    """Encode connection.tune-ok. A server rejects a `channel_max` of 0 or one above its own offer."""
    method = spec.Connection.TuneOk(channel_max=channel_max, frame_max=frame_max, heartbeat=heartbeat_s)
    return _encode(0, method)


def connection_open(vhost: str) -> bytes:
    """Encode connection.open for a virtual host."""
    return _encode(0, spec.Connection.Open(virtual_host=_name("virtual host", vhost)))


def connection_close(code: int = 200, text: str = "") -> bytes:
    """Encode connection.close. The server replies with connection.close-ok."""
    return _encode(0, spec.Connection.Close(reply_code=code, reply_text=text, class_id=0, method_id=0))


def connection_close_ok() -> bytes:
    """Encode the reply to a server's connection.close."""
    return _encode(0, spec.Connection.CloseOk())  # type: ignore[no-untyped-call]


def connection_update_secret(secret: str) -> bytes:
    """Encode connection.update-secret. A server that refuses the new secret closes the connection."""
    return _encode(0, spec.Connection.UpdateSecret(new_secret=secret, reason="token renewal"))


# ------------------------------------------------------------------------------------------------------ channels


def channel_open(channel: int) -> bytes:
    """Encode channel.open."""
    return _encode(channel, spec.Channel.Open())


def channel_close(channel: int, code: int = 200, text: str = "") -> bytes:
    """Encode channel.close. The server requeues the channel's unacknowledged messages."""
    return _encode(channel, spec.Channel.Close(reply_code=code, reply_text=text, class_id=0, method_id=0))


def channel_close_ok(channel: int) -> bytes:
    """Encode the reply to a server's channel.close."""
    return _encode(channel, spec.Channel.CloseOk())  # type: ignore[no-untyped-call]


def channel_flow_ok(channel: int, *, active: bool) -> bytes:
    """Encode the reply to a server's channel.flow, which pauses or resumes the channel."""
    return _encode(channel, spec.Channel.FlowOk(active=active))


def confirm_select(channel: int, *, nowait: bool = False) -> bytes:
    """Encode confirm.select, which enables publisher confirms on the channel. Messages are numbered from 1."""
    return _encode(channel, spec.Confirm.Select(nowait=nowait))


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
    method = spec.Exchange.Declare(
        exchange=_name("exchange", name),
        type=_name("exchange type", kind),
        durable=durable,
        auto_delete=auto_delete,
        nowait=nowait,
    )
    return _encode(channel, method, arguments)


def exchange_declare_passive(channel: int, name: str) -> bytes:
    """Encode a passive exchange.declare. If the exchange is missing, the server closes the channel (404)."""
    return _encode(channel, spec.Exchange.Declare(exchange=_name("exchange", name), type="", passive=True))


def exchange_delete(channel: int, name: str) -> bytes:
    """Encode exchange.delete. A missing exchange is not an error."""
    return _encode(channel, spec.Exchange.Delete(exchange=_name("exchange", name)))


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
    method = spec.Exchange.Bind(
        destination=_name("exchange", destination),
        source=_name("exchange", source),
        routing_key=_name("routing_key", routing_key),
        nowait=nowait,
    )
    return _encode(channel, method, arguments)


def exchange_unbind(channel: int, destination: str, source: str, routing_key: str) -> bytes:
    """Encode exchange.unbind, which removes a binding without arguments that exchange.bind has made."""
    method = spec.Exchange.Unbind(
        destination=_name("exchange", destination),
        source=_name("exchange", source),
        routing_key=_name("routing_key", routing_key),
    )
    return _encode(channel, method)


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
    method = spec.Queue.Declare(
        queue=_name("queue", name), durable=durable, exclusive=exclusive, auto_delete=auto_delete, nowait=nowait
    )
    return _encode(channel, method, arguments)


def queue_declare_passive(channel: int, name: str) -> bytes:
    """Encode a passive queue.declare to get a queue's counts. If it is missing, the server closes the channel (404)."""
    return _encode(channel, spec.Queue.Declare(queue=_name("queue", name), passive=True))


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
    method = spec.Queue.Bind(
        queue=_name("queue", queue),
        exchange=_name("exchange", exchange),
        routing_key=_name("routing_key", routing_key),
        nowait=nowait,
    )
    return _encode(channel, method, arguments)


def queue_purge(channel: int, name: str) -> bytes:
    """Encode queue.purge, which deletes the ready messages of a queue."""
    return _encode(channel, spec.Queue.Purge(queue=_name("queue", name)))


def queue_delete(channel: int, name: str, *, nowait: bool = False) -> bytes:
    """Encode queue.delete, which also deletes the messages. A missing queue is not an error."""
    return _encode(channel, spec.Queue.Delete(queue=_name("queue", name), nowait=nowait))


# ------------------------------------------------------------------------------------------------------ messages


def basic_qos(channel: int, prefetch: int) -> bytes:
    """Encode basic.qos, which limits the unacknowledged messages of each later consumer. 0 means no limit."""
    return _encode(channel, spec.Basic.Qos(prefetch_count=prefetch))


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
    method = spec.Basic.Consume(
        queue=_name("queue", queue),
        consumer_tag=_name("consumer tag", tag),
        no_ack=no_ack,
        exclusive=exclusive,
        nowait=nowait,
    )
    return _encode(channel, method, arguments)


def basic_cancel(channel: int, tag: str, *, nowait: bool = False) -> bytes:
    """Encode basic.cancel, which stops a consumer. Deliveries that arrive before the reply are still valid."""
    return _encode(channel, spec.Basic.Cancel(consumer_tag=_name("consumer tag", tag), nowait=nowait))


def basic_publish(channel: int, exchange: str, routing_key: str, *, mandatory: bool) -> bytes:
    """Encode basic.publish, which a content header and the body must follow."""
    method = spec.Basic.Publish(
        exchange=_name("exchange", exchange), routing_key=_name("routing_key", routing_key), mandatory=mandatory
    )
    return _encode(channel, method)


def basic_get(channel: int, queue: str, *, no_ack: bool = False) -> bytes:
    """Encode basic.get, which fetches one message if there is one."""
    return _encode(channel, spec.Basic.Get(queue=_name("queue", queue), no_ack=no_ack))


def basic_ack(channel: int, tag: int, *, multiple: bool = False) -> bytes:
    """Encode basic.ack for this delivery, or with `multiple` for all up to it."""
    # Not with pika, which costs several times as much: a worker may send one for each task.
    # The constants are the kind of a method frame, the size of its payload, the ids of basic.ack, and the end marker.
    return _ack(1, channel, 13, 60, 80, tag, multiple, 0xCE)


def basic_nack(channel: int, tag: int, *, multiple: bool = False, requeue: bool = True) -> bytes:
    """Encode basic.nack for this delivery, or with `multiple` for all up to it.

    Without `requeue`, the messages go to the dead-letter exchange, or are discarded if there is none.
    """
    return _encode(channel, spec.Basic.Nack(delivery_tag=tag, multiple=multiple, requeue=requeue))
