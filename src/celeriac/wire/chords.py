"""Encoding of chord header results, stored as ``[1, id, state, result]`` with the result serializer."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from celeriac.model.errors import DecodeError
from celeriac.model.ports import Serializer
from celeriac.model.states import EXCEPTION_STATES
from celeriac.wire.exceptions import ensure_picklable, exception_from, exception_record
from celeriac.wire.records import COMPRESSED_MARK, decompress_record
from celeriac.wire.serializers import load_body

_VERSION = 1


def encode_part(task_id: str, state: str, value: Any, serializer: Serializer) -> bytes:
    """Encode the result of one header task. `value` is an exception if `state` is an exception state.

    Raises:
        EncodeError: The value cannot be serialized.
    """
    if state in EXCEPTION_STATES:
        value = ensure_picklable(value) if serializer.name == "pickle" else exception_record(value, serializer.dumps)
    return serializer.dumps([_VERSION, task_id, state, value])


def decode_part(data: bytes, accept: Collection[str]) -> tuple[str, str, Any]:
    """Decode a header result into ``(task_id, state, result or exception)``.

    Raises:
        DecodeError: The data is malformed.
        ContentDisallowed: Its serializer is not in `accept`.
        SecurityError: It names an exception type that is not an exception class.
    """
    decoded = _deserialize(data, accept)
    if (
        not isinstance(decoded, (list, tuple))
        or len(decoded) != 4
        or not all(isinstance(text, str) for text in decoded[1:3])
    ):
        raise DecodeError("a chord header result is not in the form [1, id, state, result]")
    _, task_id, state, value = decoded
    if state in EXCEPTION_STATES and value is not None:
        value = exception_from(value)
    return task_id, state, value


def encode_saved_group(form: Any, serializer: Serializer) -> bytes:
    """Encode the saved group of a chord header from its result tuple `form`. May raise `EncodeError`."""
    return serializer.dumps({"result": form})


def decode_saved_group(data: bytes, accept: Collection[str]) -> Any:
    """Decode the result tuple of a saved group. Raises the same errors as `decode_part`."""
    decoded = _deserialize(data, accept)
    if not isinstance(decoded, dict) or "result" not in decoded:
        raise DecodeError("the record of a group has no 'result'")
    return decoded["result"]


def _deserialize(data: bytes, accept: Collection[str]) -> Any:
    if data.startswith(COMPRESSED_MARK):
        data = decompress_record(data)
    return load_body(data, _content_type(data), "binary", None, accept)


def _content_type(data: bytes) -> str:
    """Detect the serializer from the first bytes of an encoded list or mapping."""
    if data[:1] in (b"[", b"{"):
        return "application/json"
    if data[:1] == b"\x80" and data[1:2] <= b"\x05":
        return "application/x-python-serialize"
    return "application/x-msgpack" if data[:1] >= b"\x80" else "application/x-yaml"
