"""Conversion between records and the documents of Celery's MongoDB backend.

Celery stores the fields of a record as fields of the document, with only ``result`` serialized. Celeriac writes those
fields too, so that Celery can read them. It also keeps its own encoded record in the field ``celeriac``, so that
reading needs no conversion. That field has one of two forms:

- The whole record, as bytes.
- For a task's record in plain JSON, a list of the bytes before and after the result. The result, which may be large, is
  then stored only in ``result``.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timezone
from typing import Any

import msgspec

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Record
from celeriac._core.model.states import FAILURE, READY_STATES
from celeriac._core.wire.records import COMPRESSED_MARK, SAVED_GROUP, decompress_record, join_fields
from celeriac._core.wire.result_formats import ResultFormats
from celeriac._core.wire.serialization.registry import find_serializer
from celeriac._core.wire.serialization.serializers import JSON
from celeriac.adapters.base.records import record_of

_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_COPIED_BYTES_MAX = 4 * 1024 * 1024
"""A record that takes more than this, apart from a JSON result, is not stored a second time in Celery's fields."""
_TEXT_FIELDS = ("traceback", "group_id", "parent_id", "name", "worker", "queue")
_TIME_MAX = 2.0**37


def expiry(ttl_s: float | None) -> dict[str, Any]:
    """Return the field that the TTL index reads."""
    if ttl_s is None:
        return {}
    return {"expires_at": datetime.fromtimestamp(min(time.time() + ttl_s, _TIME_MAX), timezone.utc)}


def to_document(record: Record, value: bytes, formats: ResultFormats) -> dict[str, Any]:
    """Return the document for a record whose stored form is `value`."""
    is_group = record.id.startswith(SAVED_GROUP)
    document: dict[str, Any] = {"result": "null", "traceback": None, "children": [], "celeriac": value}
    # Celery cannot read the result of a record that fails here, but Celeriac can.
    with suppress(CeleriacError, ValueError, LookupError, TypeError, RecursionError):
        document |= _celery_fields(record, value, formats)
    done_at = datetime.now(timezone.utc) if is_group or record.state in READY_STATES else None
    own = {"_id": record.id.removeprefix(SAVED_GROUP), "status": record.state, "date_done": done_at}
    return document | own | expiry(record.expires_s)


def _celery_fields(record: Record, value: bytes, formats: ResultFormats) -> dict[str, Any]:
    """Return the fields that Celery reads, or none if the record is too large or has another serializer."""
    is_group = record.id.startswith(SAVED_GROUP)
    fields = dict[str, Any]()
    if value.startswith(b"{") and record.content_type == JSON.content_type and not is_group:
        parts = _split(value)
        result = bytes(parts.pop("result"))
        if len(value) - len(result) > _COPIED_BYTES_MAX:
            return {}
        # The result is stored only once: `celeriac` keeps the bytes around it, and `to_record` joins the three.
        before, _, after = value.partition(result)
        fields = {"result": result.decode(), "celeriac": [before, after]}
        meta = msgspec.json.decode(msgspec.json.encode(parts))
    else:
        serializer = find_serializer(formats.written)
        plain = decompress_record(value) if value.startswith(COMPRESSED_MARK) else value
        if serializer is None or serializer.content_type != record.content_type or len(plain) > _COPIED_BYTES_MAX:
            return {}
        meta = serializer.loads(plain)
        # A saved group is [[group id, parent], members], and each member is [[task id, parent], None]. Celery's
        # document has only the list of the members' ids. `to_record` builds the nested form from that list again.
        members = meta["result"][1] if is_group else ()
        result = serializer.dumps([each[0][0] for each in members] if is_group else meta["result"])
        fields["result"] = result if serializer.content_encoding == "binary" else result.decode()

    fields |= {name: meta[name] for name in _TEXT_FIELDS if isinstance(meta.get(name), str)}
    for name in ("children", "args", "kwargs", "retries"):
        if meta.get(name) is not None and _is_storable(meta[name]):
            fields[name] = meta[name]
    return fields


def _is_storable(value: Any, depth: int = 0) -> bool:
    """Return whether BSON can hold a value. It limits integers, keys and nesting."""
    if isinstance(value, dict):
        has_plain_keys = all(isinstance(key, str) and key.isprintable() for key in value)
        return has_plain_keys and _is_storable(list(value.values()), depth)
    if isinstance(value, (list, tuple)):
        return depth < 50 and all(_is_storable(each, depth + 1) for each in value)
    return abs(value) < 2**63 if isinstance(value, int) else isinstance(value, (str, float, type(None)))


def to_record(record_id: str, document: Mapping[str, Any], formats: ResultFormats) -> Record:
    """Return the record for a document that Celeriac or Celery has written."""
    own = document.get("celeriac")
    if own is not None:
        return record_of(record_id, own if isinstance(own, bytes) else document["result"].encode().join(own), formats)

    serializer = find_serializer(formats.written) or JSON
    result = document.get("result")
    meta = {name: value for name, value in document.items() if name != "_id"}
    if isinstance(meta.get("date_done"), datetime):
        meta["date_done"] = meta["date_done"].replace(tzinfo=timezone.utc).isoformat()

    try:
        if isinstance(result, (str, bytes)):
            data = result.encode() if isinstance(result, str) else result
            meta["result"] = serializer.loads(decompress_record(data) if data.startswith(COMPRESSED_MARK) else data)
        if record_id.startswith(SAVED_GROUP):
            meta = {"result": [[document["_id"], None], [[[each, None], None] for each in meta["result"]]]}
        state = str(meta.get("status", FAILURE))
        return join_fields(record_id, state, meta, serializer)
    except (CeleriacError, LookupError, TypeError):
        return Record(record_id, FAILURE, b"")  # decoding it reports the problem, so that callers stop waiting
