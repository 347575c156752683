"""Parsing of timestamps in message headers."""

from __future__ import annotations

from datetime import datetime, timezone

from celeriac.model.errors import DecodeError
from celeriac.model.iso import parse_iso

_TEXT_SHOWN_MAX = 60


def aware(moment: datetime) -> datetime:
    """Return an aware datetime. A naive one is treated as UTC, as the message protocols specify."""
    return moment if moment.tzinfo is not None else moment.replace(tzinfo=timezone.utc)


def parse_header_datetime(value: object, name: str) -> datetime | None:
    """Parse a header value as an aware datetime, or None if it is empty. Raise `DecodeError` if it is invalid."""
    if value is None or value == "":
        return None
    if isinstance(value, datetime):
        return aware(value)
    if not isinstance(value, str):
        raise DecodeError(f"header {name!r} holds {type(value).__name__}, not ISO 8601 text")
    try:
        return aware(parse_iso(value))
    except (ValueError, OverflowError) as exc:
        raise DecodeError(f"header {name!r} holds {value[:_TEXT_SHOWN_MAX]!r}: {exc}") from None


def parse_header_timestamp(value: object, name: str) -> float | None:
    """Parse a header value as POSIX seconds, or None if it is empty. Raise `DecodeError` if it is invalid."""
    moment = parse_header_datetime(value, name)
    if moment is None:
        return None
    try:
        return moment.timestamp()
    except (ValueError, OverflowError) as exc:
        raise DecodeError(f"header {name!r} holds a time out of range: {exc}") from None
