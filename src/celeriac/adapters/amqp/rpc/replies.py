"""Encoding of results as AMQP replies in Celery's format: one message per result, for the queue of the task's sender."""

from __future__ import annotations

from functools import lru_cache

from celeriac._core.model.errors import EncodeError
from celeriac._core.model.message import Record
from celeriac._core.wire.records import COMPRESSED_MARK
from celeriac._core.wire.result_formats import JSON_ONLY, ResultFormats
from celeriac._core.wire.serialization.serializers import BY_CONTENT_TYPE
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import encode_short_string, encode_table
from celeriac.adapters.amqp.codec.properties import (
    Properties,
    decode_properties,
    encode_properties,
    ends_with_correlation_id,
)
from celeriac.adapters.base.errors import StoreRejected
from celeriac.adapters.base.records import OWN_MARK, record_of, value_of

_TRANSIENT = 1
_PERSISTENT = 2
_FENCE = "celeriac.fence"
_EMPTY_TABLE_BYTES = 4
_FLAGS_AT = 12
"""The offset of the properties in a content header."""


def encode_reply(record: Record, persistent: bool, formats: ResultFormats = JSON_ONLY) -> tuple[bytes, bytes]:
    """Return the properties and body of the reply for a record. Raises StoreRejected if its id is too long."""
    body = value_of(record, formats)
    compression = ""
    if body.startswith(COMPRESSED_MARK):
        # In a reply, a header names the compression instead of a prefix in the body.
        method, _, body = body[len(COMPRESSED_MARK) :].partition(b"\0")
        compression = method.decode("ascii", "replace")

    known = BY_CONTENT_TYPE.get(record.content_type)
    encoding = "binary" if known is None else known.content_encoding
    try:
        start = _properties_before_id(record.content_type, encoding, compression, persistent)
        return start + encode_short_string("correlation_id", record.id), body
    except EncodeError as exc:
        raise StoreRejected(f"the result of task {record.id[:40]!r}... cannot be sent: {exc}") from exc


@lru_cache
def _properties_before_id(content_type: str, encoding: str, compression: str, persistent: bool) -> bytes:
    """Encode the properties of a reply without the value of the last one, the correlation id, which is the task id.

    The stand-in "-" sets the flag of that property, and is then cut off.
    """
    properties = Properties(
        content_type=content_type,
        content_encoding=encoding,
        headers=encode_table({"compression": compression} if compression else {}),
        delivery_mode=_PERSISTENT if persistent else _TRANSIENT,
        priority=0,
        correlation_id="-",
    )
    return encode_properties(properties).removesuffix(encode_short_string("correlation_id", "-"))


def fence(number: int) -> bytes:
    """Return the properties of the fence with this number."""
    return encode_properties(Properties(delivery_mode=_TRANSIENT, message_id=str(number), type=_FENCE))


class ReplyDecoder:
    """A decoder that reads the properties again only if they differ from the last ones in more than the task's id."""

    def __init__(self, formats: ResultFormats = JSON_ONLY) -> None:
        self._formats = formats
        self._properties = Properties()
        self._id_bytes = 0
        self._before_id: bytes | None = None
        """The bytes of `_properties` that precede the id. They end with its length."""

    def decode(self, header: bytes, body: bytes) -> Record | int | None:
        """Return the record in a reply, the number of a fence, or None for any other message.

        An unreadable reply becomes a FAILURE record that reports the problem when decoded, so that callers stop waiting.
        """
        try:
            task_id, properties = self._read_header(header)
            if properties.type == _FENCE and properties.message_id.isdecimal():
                return int(properties.message_id)
            if len(properties.headers) > _EMPTY_TABLE_BYTES:
                compression = properties.table().get("compression")
                if isinstance(compression, str):
                    body = COMPRESSED_MARK + compression.encode("ascii", "replace") + b"\0" + body
        except ProtocolError:
            return None
        if not task_id:
            return None

        record = record_of(task_id, body, self._formats)
        # `record_of` infers the content type from the body. The reply's own content type takes precedence over that,
        # unless the body names its type itself.
        if body.startswith(OWN_MARK) or properties.content_type in {"", record.content_type}:
            return record
        return Record(task_id, record.state, record.payload, content_type=properties.content_type)

    def _read_header(self, header: bytes) -> tuple[str, Properties]:
        """Return the task id and the properties in a content header.

        The id is usually the last property, and all before it is the same in each reply. A header of that form is
        remembered, so that the next one only has to be compared. The returned properties are then those of an earlier
        reply, so use the returned id and not their `correlation_id`.
        """
        if header[_FLAGS_AT : -self._id_bytes] == self._before_id:
            return header[-self._id_bytes :].decode("utf-8", "ignore"), self._properties
        _, properties = decode_properties(header)
        if ends_with_correlation_id(header) and encode_properties(properties) == header[_FLAGS_AT:]:
            self._properties = properties
            self._id_bytes = len(properties.correlation_id.encode())
            self._before_id = header[_FLAGS_AT : -self._id_bytes]
        return properties.correlation_id, properties
