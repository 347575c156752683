"""Conversion between result records and the rows of Celery's tables, which have one column per field.

Celery 5.7 encodes each binary column with the result serializer. Celery 5.6 and older pickle the result whatever
the serializer is. A stored pickle is loaded only if the app accepts pickled results.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import datetime, timezone
from typing import Any

import msgspec

from celeriac.model.errors import CeleriacError
from celeriac.model.message import Record
from celeriac.model.ports import Serializer
from celeriac.model.states import READY_STATES
from celeriac.wire.records import COMPRESSED_MARK, SAVED_GROUP, decompress_record
from celeriac.wire.result_formats import ResultFormats, built_in_type
from celeriac.wire.serialization.compression import compress
from celeriac.wire.serialization.serializers import (
    JSON,
    PickleSerializer,
    by_content_type,
    require_accepted,
    serializer_named,
)

_ENCODED = ("result", "children", "args", "kwargs", "stamps")
_PLAIN = ("traceback", "name", "worker", "retries", "queue")
_NAME_CHARS_MAX = 155
_UNSPLIT = b"\0celeriac-record\0"
"""The prefix of a result column that holds a content type and a whole payload, which is not in Celery's format."""
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def columns_of(record: Record) -> dict[str, Any]:
    """Return the values of the columns that describe a record's outcome. Absent fields are left out."""
    try:
        return _split(record)
    except (CeleriacError, LookupError, TypeError, ValueError, AttributeError):
        return {"result": b"%b%b\0%b" % (_UNSPLIT, record.content_type.encode(), record.payload)}


def _split(record: Record) -> dict[str, Any]:
    payload, method = record.payload, ""
    if payload.startswith(COMPRESSED_MARK):
        payload, method = decompress_record(payload), payload[len(COMPRESSED_MARK) :].partition(b"\0")[0].decode()
    columns: dict[str, Any] | None = _split_json(payload) if record.content_type == JSON.content_type else None
    if columns is None:
        serializer = by_content_type(record.content_type)
        meta = serializer.loads(payload)
        names = meta.get("stamped_headers")
        stamps = names and {"stamped_headers": names, "stamps": {name: meta[name] for name in names if name in meta}}
        meta = {**meta, "stamps": stamps or None, "children": meta.get("children") or None}
        columns = {name: serializer.dumps(meta[name]) for name in _ENCODED if meta.get(name) is not None}
        columns |= {name: meta[name] for name in _PLAIN if name in meta}
        columns["result"] = columns.get("result") or serializer.dumps(meta["result"])
    for name in _PLAIN:
        if isinstance(text := columns.get(name), str):
            # PostgreSQL cannot store a zero byte in text. A long name is not worth losing the result.
            columns[name] = text.replace("\0", "\\x00")[: None if name == "traceback" else _NAME_CHARS_MAX]
    if method:
        columns["result"] = b"%b%b\0%b" % (COMPRESSED_MARK, method.encode(), compress(columns["result"], method)[0])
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
        if name in _ENCODED and (data := bytes(raw)) != b"null" and (name, data) != ("children", b"[]"):
            columns[name] = data
        elif name in _PLAIN and (data := bytes(raw)) != b"null":
            columns[name] = json.loads(data)
    return columns


def record_of(record_id: str, state: str, row: Mapping[Any, Any], formats: ResultFormats) -> Record:
    """Return the record for a row. If the row is unreadable or not accepted, decoding the record raises the error."""
    encoded = {name: bytes(row[name]) for name in _ENCODED if row.get(name) is not None}
    result = encoded.get("result", b"")
    if result.startswith(_UNSPLIT):
        kind, _, payload = result[len(_UNSPLIT) :].partition(b"\0")
        return Record(record_id, state, payload, content_type=kind.decode("utf-8", "replace"))
    meta: dict[str, Any] = {}
    if not record_id.startswith(SAVED_GROUP):
        done: datetime | None = row["date_done"] if state in READY_STATES else None
        meta = {"status": state, "date_done": done and done.replace(tzinfo=done.tzinfo or timezone.utc).isoformat()}
        meta |= {name: row[name] for name in _PLAIN if row.get(name) is not None}
        meta |= {"task_id": record_id} if "children" in encoded else {"task_id": record_id, "children": []}
    content_type = PickleSerializer.content_type if _is_pickle(result) else JSON.content_type
    try:
        encoded = {n: decompress_record(d) if d.startswith(COMPRESSED_MARK) else d for n, d in encoded.items()}
        serializers = {name: _serializer_of(data, formats) for name, data in encoded.items()}
        if "stamps" not in encoded and all(each is JSON for each in serializers.values()):
            fields = [b'"%b": %b' % (name.encode(), data) for name, data in encoded.items()]
            return Record(
                record_id, state, b"{%b}" % b", ".join([json.dumps(meta)[1:-1].encode()] * bool(meta) + fields)
            )
        serializer = serializers.get("result", JSON)
        content_type = serializer.content_type
        for each in serializers.values():
            require_accepted(each.content_type, formats.accepted)
        values = {name: serializers[name].loads(data) for name, data in encoded.items()}
        stamps = values.pop("stamps", None) or {}
        meta = {**stamps.get("stamps", {}), "stamped_headers": stamps.get("stamped_headers"), **meta, **values}
        if "status" not in meta and hasattr(meta["result"], "as_tuple"):  # a group that was pickled as an object
            meta["result"] = meta["result"].as_tuple()
        return Record(record_id, state, serializer.dumps(meta), content_type=content_type)
    except (CeleriacError, LookupError, TypeError, AttributeError):
        # Empty for JSON, because a result that looks like a record must not be taken for one.
        return Record(record_id, state, b"" if content_type == JSON.content_type else result, content_type=content_type)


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
