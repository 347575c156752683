"""Conversion between result records and the rows of Celery's tables, which have one column per field.

A record is one encoded dictionary with the result and its other fields. `columns_of` splits it into the columns of a
row, and `record_of` joins them again. In a record, each of the task's stamps is a field of its own, and
``stamped_headers`` lists their names. In a row, they share the column ``stamps``.

Celery 5.7 encodes each binary column with the result serializer. Celery 5.6 and older pickle the result whatever the
serializer is. A stored pickle is loaded only if the app accepts pickled results.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timezone
from typing import Any

import msgspec

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Record
from celeriac._core.model.ports import Serializer
from celeriac._core.model.states import READY_STATES
from celeriac._core.wire.records import COMPRESSED_MARK, SAVED_GROUP, decompress_record, join_fields, may_be_split
from celeriac._core.wire.result_formats import ResultFormats, built_in_type
from celeriac._core.wire.serialization.compression import compress
from celeriac._core.wire.serialization.exception_pickles import keep_carried_record
from celeriac._core.wire.serialization.serializers import (
    JSON,
    PickleSerializer,
    by_content_type,
    require_accepted,
    serializer_named,
)

_ENCODED = ("result", "children", "args", "kwargs", "stamps")
"""The binary columns, whose values are encoded with a serializer."""
_PLAIN = ("traceback", "name", "worker", "retries", "queue")
"""The columns that hold a text or a number as it is."""
_NAME_CHARS_MAX = 155
_UNSPLIT = b"\0celeriac-record\0"
"""The prefix of a result column that holds a content type and a whole payload, which is not in Celery's format."""
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def columns_of(record: Record) -> dict[str, Any]:
    """Return the values of the columns that describe a record's outcome. Absent fields are left out.

    A record that must not be split, such as some signed ones, or that cannot be decoded, is stored whole in the result
    column, after `_UNSPLIT`.
    """
    with suppress(CeleriacError, LookupError, TypeError, ValueError, AttributeError):
        if may_be_split(record.content_type):
            return _split(record)
    return {"result": b"%b%b\0%b" % (_UNSPLIT, record.content_type.encode(), record.payload)}


def done_at(record: Record) -> float | None:
    """Return the POSIX time at which a record's task has ended, or None if it does not say."""
    try:
        done = by_content_type(record.content_type).loads(_decompressed(record.payload))["date_done"]
        moment = done if isinstance(done, datetime) else datetime.fromisoformat(done)
    except (CeleriacError, LookupError, TypeError, ValueError):
        return None
    return moment.replace(tzinfo=moment.tzinfo or timezone.utc).timestamp()


def _split(record: Record) -> dict[str, Any]:
    payload = record.payload
    method = ""
    if payload.startswith(COMPRESSED_MARK):
        # The method's MIME type, such as "application/x-gzip", follows the mark and ends with a zero byte.
        method = payload[len(COMPRESSED_MARK) :].partition(b"\0")[0].decode()
        payload = decompress_record(payload)

    columns = _split_json(payload) if record.content_type == JSON.content_type else None
    if columns is None:
        columns = _split_decoded(payload, by_content_type(record.content_type))

    for name in _PLAIN:
        if isinstance(text := columns.get(name), str):
            # PostgreSQL cannot store a zero byte in text. A long name is not worth losing the result.
            chars_max = None if name == "traceback" else _NAME_CHARS_MAX
            columns[name] = text.replace("\0", "\\x00")[:chars_max]

    if method:
        columns["result"] = b"%b%b\0%b" % (COMPRESSED_MARK, method.encode(), compress(columns["result"], method)[0])
    return columns


def _split_decoded(payload: bytes, serializer: Serializer) -> dict[str, Any]:
    """Decode a record, and encode each binary column by itself."""
    meta = serializer.loads(payload)
    # An unpickled exception may carry a record of its details, which pickling it again would otherwise drop.
    meta["result"] = keep_carried_record(meta["result"])
    stamps = None
    if names := meta.get("stamped_headers"):
        stamps = {"stamped_headers": names, "stamps": {name: meta[name] for name in names if name in meta}}
    meta = {**meta, "stamps": stamps, "children": meta.get("children") or None}
    columns = {name: serializer.dumps(meta[name]) for name in _ENCODED if meta.get(name) is not None}
    columns |= {name: meta[name] for name in _PLAIN if name in meta}
    columns["result"] = columns.get("result") or serializer.dumps(meta["result"])
    return columns


def _split_json(payload: bytes) -> dict[str, Any] | None:
    """Cut a JSON record into columns without decoding the result. Return None if it has to be decoded."""
    try:
        fields = _decode_fields(payload)
    except msgspec.DecodeError:  # NaN and Infinity, which Python writes
        return None
    if "stamped_headers" in fields:
        return None

    columns: dict[str, Any] = {"result": bytes(fields.pop("result"))}
    for name, raw in fields.items():
        if name in _ENCODED:
            data = bytes(raw)
            is_empty = data == b"null" or (name, data) == ("children", b"[]")
            if not is_empty:
                columns[name] = data
        elif name in _PLAIN:
            data = bytes(raw)
            if data != b"null":
                columns[name] = json.loads(data)
    return columns


def record_of(record_id: str, state: str, row: Mapping[Any, Any], formats: ResultFormats) -> Record:
    """Return the record for a row. If the row is unreadable or not accepted, decoding the record raises the error.

    There are three cases. A record that was stored whole is taken from the result column. If all columns are JSON and
    there are no stamps, their texts are joined. Otherwise each column is decoded, and the record is encoded anew.
    """
    encoded = {name: bytes(row[name]) for name in _ENCODED if row.get(name) is not None}
    result = encoded.get("result", b"")
    if result.startswith(_UNSPLIT):
        kind, _, payload = result[len(_UNSPLIT) :].partition(b"\0")
        return Record(record_id, state, payload, content_type=kind.decode("utf-8", "replace"))

    meta = {} if record_id.startswith(SAVED_GROUP) else _plain_fields(record_id, state, row)
    content_type = PickleSerializer.content_type if _is_pickle(result) else JSON.content_type

    try:
        encoded = {name: _decompressed(data) for name, data in encoded.items()}
        serializers = {name: _serializer_of(data, formats) for name, data in encoded.items()}
        if "stamps" not in encoded and all(each.content_type == JSON.content_type for each in serializers.values()):
            return Record(record_id, state, _join_json(meta, encoded))

        serializer = serializers.get("result", JSON)
        content_type = serializer.content_type
        for each in serializers.values():
            require_accepted(each.content_type, formats.accepted)
        values = {name: keep_carried_record(serializers[name].loads(data)) for name, data in encoded.items()}
        return join_fields(record_id, state, _join_decoded(meta, values), serializer)
    except (CeleriacError, LookupError, TypeError, AttributeError):
        # The error is left to whoever decodes the record, so it gets a payload that fails there: the result column
        # alone. For JSON the payload is empty instead, because a result that looks like a record would be taken for
        # one.
        payload = b"" if content_type == JSON.content_type else result
        return Record(record_id, state, payload, content_type=content_type)


def _plain_fields(task_id: str, state: str, row: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the fields of a task's record that need no serializer."""
    fields: dict[str, Any] = {"status": state, "date_done": None}
    done: datetime | None = row["date_done"]
    if state in READY_STATES and done is not None:
        fields["date_done"] = done.replace(tzinfo=done.tzinfo or timezone.utc).isoformat()
    fields |= {name: row[name] for name in _PLAIN if row.get(name) is not None}
    fields["task_id"] = task_id
    if row.get("children") is None:
        fields["children"] = []
    return fields


def _decompressed(data: bytes) -> bytes:
    return decompress_record(data) if data.startswith(COMPRESSED_MARK) else data


def _join_json(plain: Mapping[str, Any], encoded: Mapping[str, bytes]) -> bytes:
    """Return a JSON record without decoding the columns that are JSON already."""
    members = [json.dumps(plain)[1:-1].encode()] if plain else []
    members += [b'"%b": %b' % (name.encode(), data) for name, data in encoded.items()]
    return b"{%b}" % b", ".join(members)


def _join_decoded(plain: Mapping[str, Any], values: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a record, given the decoded values of the binary columns."""
    stamps = values.pop("stamps", None) or {}
    meta: dict[str, Any] = {**stamps.get("stamps", {}), "stamped_headers": stamps.get("stamped_headers")}
    meta |= {**plain, **values}
    if "status" not in meta and hasattr(meta["result"], "as_tuple"):  # a group that was pickled as an object
        meta["result"] = meta["result"].as_tuple()
    return meta


def _is_pickle(data: bytes) -> bool:
    return built_in_type(data) == PickleSerializer.content_type


def _serializer_of(data: bytes, formats: ResultFormats) -> Serializer:
    """Return the serializer that wrote a column. Only a pickle can be recognized; the rest follows from the settings."""
    custom = formats.custom()
    if custom is not None:
        return custom
    if _is_pickle(data):
        return serializer_named("pickle")
    return JSON if formats.written == "pickle" else serializer_named(formats.written)
