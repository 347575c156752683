r"""Conversion between result records and Celery's stored bytes, from which the state and serializer are inferred.

Celery stores only the encoded payload under a task's key, and sends only that as a reply, so the other fields of a
`Record` must be read from the payload. If the payload is not in Celery's format, or its serializer is not the app's,
they are stored in a prefix: ``\0celeriac\0<state>\0<content type>\0<payload>``.
"""

from __future__ import annotations

import json
import re
from functools import lru_cache
from typing import Any

import msgspec

from celeriac._core.model.errors import DecodeError, SecurityError
from celeriac._core.model.message import Record
from celeriac._core.model.ports import Serializer
from celeriac._core.model.states import FAILURE
from celeriac._core.wire.records import COMPRESSED_MARK, SAVED_GROUP, decompress_record
from celeriac._core.wire.result_formats import JSON_ONLY, ResultFormats, built_in_type

TASK_KEY = "celery-task-meta-"
"""The start of the key of a task's record, after the prefix."""
OWN_MARK = b"\0celeriac\0"
"""The start of a value that names its own state and content type."""

_JSON = "application/json"
_MSGPACK = "application/x-msgpack"
_PICKLE = "application/x-python-serialize"

_JSON_HEAD = b'{"status": "'
_PICKLE_STATUS = re.compile(
    rb"""(?xs)
    \A \x80 [\x02-\x05] .{0,24}? status
    (?: \x94? \x8c (.)      # the length of a short text, since protocol 4
      | (?:q.|r....)? X (....)  # of any text, in older ones
    )"""
)
_YAML_STATUS = re.compile(rb"(?m)^status: (?:'((?:[^'\n]|'')*)'|\"([^\"\n]*)\"|([^'\"\n][^\n]*))$")


class _Status(msgspec.Struct):
    status: str


_decode_json = msgspec.json.Decoder(_Status).decode
_decode_msgpack = msgspec.msgpack.Decoder(_Status).decode


def key_prefix(global_keyprefix: str) -> str:
    """Return the start of a result backend's keys. As in Celery, it ends in a separator unless it is empty."""
    needs_separator = global_keyprefix and not global_keyprefix.endswith((":", "_", "-", "."))
    return f"{global_keyprefix}_" if needs_separator else global_keyprefix


@lru_cache(maxsize=64)
def _json_start(state: str) -> bytes:
    return b'%b%b"' % (_JSON_HEAD, state.encode())


def value_of(record: Record, formats: ResultFormats = JSON_ONLY) -> bytes:
    """Return the bytes to store for a record: its payload, with a prefix if the other fields cannot be inferred."""
    payload = record.payload
    start = _json_start(record.state)
    if record.content_type == _JSON and payload[: len(start)] == start:
        return payload

    custom = formats.custom()
    needs_no_prefix = (
        record.id.startswith(SAVED_GROUP)
        or (custom is not None and custom.content_type == record.content_type)
        or payload.startswith(COMPRESSED_MARK)
        or (built_in_type(payload) == record.content_type and _state(payload, record.content_type) == record.state)
    )
    if needs_no_prefix:
        return payload

    state = record.state.encode()
    content_type = record.content_type.encode()
    return b"".join((OWN_MARK, state, b"\0", content_type, b"\0", payload))


def record_of(task_id: str, value: bytes, formats: ResultFormats = JSON_ONLY) -> Record:
    """Return the record for a stored value.

    An unreadable value becomes a FAILURE record that reports the problem when decoded, so that callers stop waiting.
    """
    if formats.written == "json" and value.startswith(_JSON_HEAD):
        # In b'{"status": "SUCCESS", ...', the state begins at offset 12.
        end = value.find(b'"', 12, 80)
        if end > 0 and b"\\" not in value[12:end]:
            return Record(task_id, value[12:end].decode("utf-8", "replace"), value)

    if value.startswith(OWN_MARK):
        parts = value[len(OWN_MARK) :].split(b"\0", 2)
        if len(parts) == 3:
            state, kind, payload = parts
            return Record(
                task_id, state.decode("utf-8", "replace"), payload, content_type=kind.decode("utf-8", "replace")
            )

    plain = value
    if value.startswith(COMPRESSED_MARK):
        try:
            plain = decompress_record(value)
        except DecodeError:
            return Record(task_id, FAILURE, value)

    tried: list[str] = []
    for candidate in formats.candidates(plain):
        if isinstance(candidate, str):
            found = _state(plain, candidate)
            content_type = candidate
        else:
            found = _custom_state(plain, candidate)
            content_type = candidate.content_type
        if found is not None:
            return Record(task_id, found, value, content_type=content_type)
        tried.append(content_type)
    return Record(task_id, FAILURE, value, content_type=tried[0])


def _custom_state(payload: bytes, serializer: Serializer) -> str | None:
    """Return the state in a record of a custom serializer, which has to decode all of it."""
    try:
        meta = serializer.loads(payload)
    except (DecodeError, SecurityError):
        return None
    if not isinstance(meta, dict):
        return None
    # A group that `GroupResult.save` has stored has a "result" but no "status". Returning None would tell `record_of`
    # that this is the wrong serializer. The group therefore gets FAILURE, like any other value without a state. That
    # does no harm, because `GroupResult.restore` decodes the payload and ignores the state of the record.
    state = meta.get("status", FAILURE if "result" in meta else None)
    return state if isinstance(state, str) else None


def _state(payload: bytes, content_type: str) -> str | None:
    """Return the state in a record of a built-in serializer. Nothing is loaded that could run code."""
    if content_type == _JSON:
        return _of_json(payload)
    if content_type == _PICKLE:
        return _of_pickle(payload)
    if content_type == _MSGPACK:
        try:
            return _decode_msgpack(payload).status
        except (msgspec.MsgspecError, UnicodeDecodeError):
            return None
    return _of_yaml(payload)


def _of_yaml(payload: bytes) -> str | None:
    found = _YAML_STATUS.search(payload)
    if found is None:
        return None
    single, double, bare = (None if group is None else group.decode("utf-8", "replace") for group in found.groups())
    if double is not None:  # its escapes are Python's
        try:
            return double.encode("ascii", "backslashreplace").decode("unicode_escape")
        except UnicodeDecodeError:
            return None
    return bare if single is None else single.replace("''", "'")


def _of_json(payload: bytes) -> str | None:
    try:
        return _decode_json(payload).status
    except (msgspec.MsgspecError, UnicodeDecodeError):
        pass
    try:  # accepts NaN and Infinity, which Python writes
        decoded: Any = json.loads(payload)
    except (ValueError, RecursionError):
        return None
    status = decoded.get("status") if isinstance(decoded, dict) else None
    return status if isinstance(status, str) else None


def _of_pickle(payload: bytes) -> str | None:
    found = _PICKLE_STATUS.match(payload)
    if found is None:
        return None
    short, long = found.groups()
    size = short[0] if short is not None else int.from_bytes(long, "little")
    state = payload[found.end() : found.end() + size]
    return state.decode("utf-8", "replace") if len(state) == size and size < 256 else None
