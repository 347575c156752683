"""Typed protocol 2 headers and their timestamps, with a fast strict decoder and a lenient fallback.

Protocol 2 is Celery's current message format. The *strict decoder* is msgspec's decoder for `HeaderFields`, which
`celeriac._core.wire.protocol2` tries first. Messages from Celeriac and current Celery pass it. Other libraries and
older releases omit headers, send null, or send numbers as strings. The *lenient decoder*, `parse_headers_lenient`,
accepts any unambiguous value and otherwise names the invalid header.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timezone
from itertools import repeat
from typing import Annotated, Any, Union

from msgspec import UNSET, Meta, Struct, UnsetType

from celeriac._core.model.errors import DecodeError, EncodeError
from celeriac._core.model.message import Message
from celeriac._core.model.times.iso import parse_iso
from celeriac._core.wire.serialization.json import decode, encode_text

Seconds = Union[Annotated[int, Meta(ge=0, le=2**53)], Annotated[float, Meta(ge=0)], None]
"""A time limit. Integers are bounded because one too large for a float would crash the node's time arithmetic."""


class HeaderFields(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """All standard headers, in the order in which Celery writes them."""

    lang: str | None = None
    task: str | None = None
    id: str | None = None
    shadow: str | None = None
    eta: str | None = None
    expires: str | None = None
    group: str | None = None
    group_index: int | None = None
    retries: Annotated[int, Meta(ge=0)] | None = 0
    timelimit: tuple[Seconds, Seconds] | None = None
    root_id: str | None = None
    parent_id: str | None = None
    argsrepr: str | None = None
    kwargsrepr: str | None = None
    origin: str | None = None
    ignore_result: bool | None = None
    replaced_task_nesting: int | None = 0
    cancel_scope: str | UnsetType | None = UNSET
    """Says which revocations apply to the call. It is Celeriac's own header, and not one of Celery's.

    It is a field here because every step of a workflow has it, and custom headers are slower to decode.
    """
    stamped_headers: Sequence[str] | None = None
    stamps: Mapping[str, Any] | None = None
    """The stamps of the call. `stamped_headers` has their names."""
    compression: str | UnsetType | None = UNSET


class OpenHeaderFields(HeaderFields, frozen=True, gc=False, forbid_unknown_fields=False):
    """The standard headers of a message that may have custom headers too."""


STANDARD_HEADERS = frozenset(HeaderFields.__struct_fields__)
NOT_CUSTOM_HEADERS = STANDARD_HEADERS | {"redelivered", "meth"}
"""Headers that are not custom headers. Brokers set `redelivered`; clients in other languages set `meth`."""


UNREADABLE = "application/x-celeriac-unreadable"
"""The content type of a message whose envelope, the JSON object in which a broker stores it, could not be read.

The body of such a message is the raw envelope, and its property ``unreadable`` has the reason.
"""


def check_readable(message: Message) -> None:
    """Raise `DecodeError` with the recorded reason if the message's envelope was unreadable."""
    if message.content_type == UNREADABLE:
        raise DecodeError(
            str(decode_mapping("properties", message.properties).get("unreadable", "unreadable envelope"))
        )


def parse_headers_lenient(headers: Mapping[str, Any]) -> HeaderFields:
    """Leniently convert headers from any client. Raise `DecodeError` naming an invalid header."""
    values = {}
    for name in HeaderFields.__struct_fields__:
        read: _Reader = _READERS.get(name, _text)
        values[name] = read(headers, name)
    return HeaderFields(**values)


def _name(headers: Mapping[str, Any], name: str) -> str | None:
    """Read an identifier header. Only strings are accepted, as in other readers."""
    value = headers.get(name)
    if value is None or isinstance(value, str):
        return value
    raise DecodeError(f"header {name!r} holds {type(value).__name__}, not text")


def _text(headers: Mapping[str, Any], name: str) -> str | None:
    value = headers.get(name)
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, (int, float)):
        return str(value)
    if hasattr(value, "isoformat"):  # a typed date in extended JSON
        return str(value.isoformat())
    raise DecodeError(f"header {name!r} holds {type(value).__name__}, not text")


def _shown_text(headers: Mapping[str, Any], name: str) -> str | None:
    """Read a header that is only displayed. On RabbitMQ, Celery's text with a lone surrogate arrives as bytes."""
    value = headers.get(name)
    return value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else _text(headers, name)


def _integer(headers: Mapping[str, Any], name: str) -> int | None:
    value = headers.get(name)
    if value is None:
        return None
    if isinstance(value, (int, float, str)):
        try:
            number = int(value)
        except (ValueError, OverflowError):
            number = None
        if number is not None and (isinstance(value, str) or number == value):
            return number
    raise DecodeError(f"header {name!r} holds {str(value)[:60]!r}, not a whole number")


def _count(headers: Mapping[str, Any], name: str) -> int | None:
    value = _integer(headers, name)
    if value is not None and value < 0:
        raise DecodeError(f"header {name!r} is negative")
    return value


def _boolean(headers: Mapping[str, Any], name: str) -> bool | None:
    value = headers.get(name)
    if value is None or isinstance(value, (bool, int)):
        return None if value is None else bool(value)
    raise DecodeError(f"header {name!r} holds {type(value).__name__}, not true or false")


def _limits(headers: Mapping[str, Any], name: str) -> tuple[Seconds, Seconds] | None:
    value = headers.get(name)
    if value is None:
        return None
    if isinstance(value, (list, tuple)) and len(value) == len(("hard", "soft")):
        return _limit(value[0]), _limit(value[1])
    raise DecodeError("header 'timelimit' is not a pair of [hard, soft] seconds")


def _limit(value: Any) -> Seconds:
    if value is None or value == "":
        return None
    try:
        seconds = float(value)
    except (TypeError, ValueError, OverflowError):
        seconds = math.nan
    if not math.isfinite(seconds) or seconds < 0:
        raise DecodeError(f"header 'timelimit' holds {str(value)[:60]!r}, not seconds")
    return value if isinstance(value, (int, float)) else seconds


def _stamp_names(headers: Mapping[str, Any], name: str) -> Sequence[str] | None:
    value = headers.get(name)
    if value is None:
        return None
    if isinstance(value, (list, tuple)) and all(isinstance(name, str) for name in value):
        return value
    raise DecodeError("header 'stamped_headers' is not a list of names")


def _stamps(headers: Mapping[str, Any], name: str) -> Mapping[str, Any] | None:
    value = headers.get(name)
    if value is None or isinstance(value, dict):
        return value
    raise DecodeError("header 'stamps' is not a mapping")


_Reader = Callable[[Mapping[str, Any], str], Any]
_READERS: Mapping[str, _Reader] = {
    "task": _name,
    "id": _name,
    "group_index": _integer,
    "retries": _count,
    "timelimit": _limits,
    "argsrepr": _shown_text,
    "kwargsrepr": _shown_text,
    "ignore_result": _boolean,
    "replaced_task_nesting": _integer,
    "stamped_headers": _stamp_names,
    "stamps": _stamps,
}
"""The lenient reader of each standard header that `_text` does not read."""


def check_links(links: Mapping[str, Any]) -> None:
    """Raise `DecodeError` unless the callbacks, errbacks, chain and chord of a body are signatures or null."""
    for name in ("callbacks", "errbacks", "chain"):
        value = links.get(name)
        if value is not None and not (isinstance(value, (list, tuple)) and all(map(isinstance, value, repeat(dict)))):
            raise DecodeError(f"{name!r} in the body is not a list of signatures")
    chord = links.get("chord")
    if chord is not None and not isinstance(chord, dict):
        raise DecodeError("'chord' in the body is not a signature")


def check_arguments(args: Any, kwargs: Any) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return the arguments of a body, treating null as empty. Raise `DecodeError` if they have another type."""
    if args is not None and not isinstance(args, (list, tuple)):
        raise DecodeError(f"args are a {type(args).__name__}, not a list")
    if kwargs is not None and not isinstance(kwargs, dict):
        raise DecodeError(f"kwargs are a {type(kwargs).__name__}, not a mapping")
    if args is None:
        args = []
    if kwargs is None:
        kwargs = {}
    return args, kwargs


def compression_of(headers: Mapping[str, Any]) -> str | None:
    """Return the header ``compression``. Raise `DecodeError` if it is not text."""
    compression = headers.get("compression")
    if compression is not None and not isinstance(compression, str):
        raise DecodeError("header 'compression' is not text")
    return compression


def encode_mapping(name: str, mapping: Mapping[str, Any]) -> bytes:
    """Encode headers or properties as JSON, or raise `EncodeError` naming the offending entry."""
    try:
        return encode_text(dict(mapping)).encode("ascii")
    except EncodeError as exc:
        text = str(exc)
        raise EncodeError(f"{name}{text}" if text.startswith("[") else f"{name}: {text}") from exc.__cause__


def decode_mapping(name: str, data: bytes) -> Mapping[str, Any]:
    """Decode JSON headers or properties, or raise `DecodeError`. Empty input and null give an empty mapping."""
    if not data:
        return {}
    try:
        mapping = decode(data)
    except DecodeError as exc:
        raise DecodeError(f"{name}: {exc}") from exc.__cause__
    if mapping is None:
        return {}
    if not isinstance(mapping, dict):
        raise DecodeError(f"{name} are a JSON {type(mapping).__name__}, not an object")
    return mapping


_TEXT_SHOWN_MAX = 60


def aware(moment: datetime) -> datetime:
    """Return an aware datetime. A naive one is treated as UTC, as the message protocols specify."""
    return moment if moment.tzinfo is not None else moment.replace(tzinfo=timezone.utc)


def parse_header_datetime(value: object, name: str) -> datetime | None:
    """Parse a header value as a datetime, which may be naive, or None if it is empty. Raise `DecodeError` if invalid."""
    if value is None or value == "":
        return None
    if isinstance(value, datetime):
        return value
    if not isinstance(value, str):
        raise DecodeError(f"header {name!r} holds {type(value).__name__}, not ISO 8601 text")
    try:
        return parse_iso(value)
    except (ValueError, OverflowError) as exc:
        raise DecodeError(f"header {name!r} holds {value[:_TEXT_SHOWN_MAX]!r}: {exc}") from None


def parse_header_timestamp(value: object, name: str) -> float | None:
    """Parse a header value as POSIX seconds, or None if it is empty. Raise `DecodeError` if it is invalid."""
    moment = parse_header_datetime(value, name)
    if moment is None:
        return None
    try:
        return aware(moment).timestamp()
    except (ValueError, OverflowError) as exc:
        raise DecodeError(f"header {name!r} holds a time out of range: {exc}") from None
