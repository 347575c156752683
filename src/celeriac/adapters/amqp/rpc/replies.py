"""Encoding of results as AMQP replies in Celery's format: one message per result, for the queue of the task's sender."""

from __future__ import annotations

from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.properties import Properties, decode_properties, encode_properties
from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.base.records import record_of, value_of
from celeriac.model.errors import EncodeError
from celeriac.model.message import Record
from celeriac.wire.records import COMPRESSED_MARK
from celeriac.wire.result_formats import JSON_ONLY, ResultFormats
from celeriac.wire.serialization.serializers import BY_CONTENT_TYPE

_TRANSIENT = 1
_PERSISTENT = 2
_FENCE = "celeriac.fence"
_OWN_MARK = b"\0celeriac\0"
_EMPTY_TABLE_BYTES = 4


def encode_reply(record: Record, persistent: bool, formats: ResultFormats = JSON_ONLY) -> tuple[bytes, bytes]:
    """Return the properties and body of the reply for a record. Raises StoreRejected if its id is too long."""
    body = value_of(record, formats)
    compression = ""
    if body.startswith(COMPRESSED_MARK):
        # In a reply, a header names the compression instead of a prefix in the body.
        method, _, body = body[len(COMPRESSED_MARK) :].partition(b"\0")
        compression = method.decode("ascii", "replace")
    known = BY_CONTENT_TYPE.get(record.content_type)
    try:
        properties = Properties(
            content_type=record.content_type,
            content_encoding="binary" if known is None else known.content_encoding,
            headers=encode_table({"compression": compression} if compression else {}),
            delivery_mode=_PERSISTENT if persistent else _TRANSIENT,
            priority=0,
            correlation_id=record.id,
        )
        return encode_properties(properties), body
    except EncodeError as exc:
        raise StoreRejected(f"the result of task {record.id[:40]!r}... cannot be sent: {exc}") from exc


def fence(number: int) -> bytes:
    """Return the properties of a fence: an empty message to the own queue that arrives after all earlier messages."""
    return encode_properties(Properties(delivery_mode=_TRANSIENT, message_id=str(number), type=_FENCE))


def decode_reply(header: bytes, body: bytes, formats: ResultFormats = JSON_ONLY) -> Record | int | None:
    """Return the record in a reply, the number of a fence, or None for any other message.

    An unreadable reply becomes a FAILURE record that reports the problem when decoded, so that callers stop waiting.
    """
    try:
        _, properties = decode_properties(header)
        if properties.type == _FENCE and properties.message_id.isdecimal():
            return int(properties.message_id)
        if len(properties.headers) > _EMPTY_TABLE_BYTES:
            compression = properties.table().get("compression")
            if isinstance(compression, str):
                body = COMPRESSED_MARK + compression.encode("ascii", "replace") + b"\0" + body
    except ProtocolError:
        return None
    task_id = properties.correlation_id
    if not task_id:
        return None
    record = record_of(task_id, body, formats)
    if body.startswith(_OWN_MARK) or properties.content_type in {"", record.content_type}:
        return record
    return Record(task_id, record.state, record.payload, content_type=properties.content_type)
