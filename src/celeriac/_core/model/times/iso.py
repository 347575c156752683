"""ISO 8601 timestamps. Those of other libraries are parsed with the same result on all supported Python versions."""

from __future__ import annotations

import re
from datetime import datetime, timedelta, timezone, tzinfo

from msgspec import to_builtins

_ISO = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)"
    r"(?:[T ](\d\d):(\d\d)(?::(\d\d)(?:[.,](\d{1,18}))?)?\s?(Z|z|[+-]\d\d(?::?\d\d(?::?\d\d(?:\.\d{6})?)?)?)?)?"
)
_is_pythons = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d{6})?(?:[+-]\d\d:\d\d)?", re.ASCII).fullmatch
"""Matches the output of `datetime.isoformat`, which needs no rewriting."""
_MICROSECOND_DIGITS = 6
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_FIRST_AT = datetime(1, 1, 1, tzinfo=timezone.utc).timestamp()
_LAST_AT = datetime(9999, 12, 31, 23, 59, 59, tzinfo=timezone.utc).timestamp()


def moment_at(at: float, zone: tzinfo | None = timezone.utc) -> datetime:
    """Return a POSIX time in `zone`, or in local time for None. What that cannot show gives the nearest time in UTC.

    Programs write `datetime.max` for "never". As a float, or east of Greenwich, that is in the year 10000.
    """
    moment = _EPOCH + timedelta(seconds=min(max(at, _FIRST_AT), _LAST_AT))
    try:
        return moment.astimezone(zone)
    except (OverflowError, OSError, ValueError):
        return moment


def utc_iso(at: float) -> str:
    """Return a POSIX time as `datetime.isoformat` writes it in UTC, in a third of the time. Raises as `datetime` does."""
    moment = datetime.fromtimestamp(at, timezone.utc)
    try:
        text: str = to_builtins(moment)
    except TypeError:  # freezegun has replaced the class with a subclass, which msgspec refuses
        return moment.isoformat()
    return text[:-1] + "+00:00"


def format_iso(moment: datetime) -> str:
    """Return ``moment.isoformat()``. For a time in UTC this is several times faster."""
    if moment.tzinfo is timezone.utc and type(moment) is datetime:
        try:
            text: str = to_builtins(moment)
        except TypeError:  # see `utc_iso`
            return moment.isoformat()
        return text[:-1] + "+00:00"
    return moment.isoformat()


def parse_iso(text: str) -> datetime:
    """Parse an ISO 8601 string. The result is naive if the string has no offset.

    Go and Rust write nine fractional digits and ``Z``, which `datetime.fromisoformat` refuses before Python 3.11.

    Raises:
        ValueError: The text is not a valid date and time.
    """
    if _is_pythons(text):
        return datetime.fromisoformat(text)
    match = _ISO.fullmatch(text.strip())
    if match is None:
        raise ValueError("not an ISO 8601 date and time")
    year, month, day, hour, minute, second, fraction, zone = match.groups()
    if hour is None:
        return datetime.fromisoformat(f"{year}-{month}-{day}")
    digits = (fraction or "")[:_MICROSECOND_DIGITS].ljust(_MICROSECOND_DIGITS, "0")
    return datetime.fromisoformat(f"{year}-{month}-{day}T{hour}:{minute}:{second or '00'}.{digits}{_zone(zone)}")


def _zone(zone: str | None) -> str:
    """Return the offset in the format that every version of `fromisoformat` accepts: ``+0530`` gives ``+05:30``."""
    if not zone:
        return ""
    if zone in "Zz":
        return "+00:00"
    digits, dot, fraction = zone[1:].replace(":", "").partition(".")
    parts = [digits[i : i + 2] for i in range(0, len(digits), 2)]
    return zone[0] + ":".join(parts if len(parts) > 1 else [*parts, "00"]) + dot + fraction
