"""Time zones with their rules for daylight saving time."""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import datetime, timezone, tzinfo
from functools import lru_cache


def get_zone(zone: str | tzinfo) -> tzinfo:
    """Return a time zone by its name. A pytz zone is replaced, because each of its objects has one fixed offset.

    Raises:
        ValueError: The name is unknown.
    """
    name = getattr(zone, "zone", None) or zone
    if isinstance(name, tzinfo):
        return name

    try:
        return zone_named(name)
    except (KeyError, ValueError, TypeError, OSError):
        raise ValueError(f"timezone={zone!r} is not a known time zone; use a name such as Europe/London") from None


def zone_named(name: str) -> tzinfo:
    """Return the `ZoneInfo` for a name. UTC is one too, because schedulers that are written for Celery store its `key`.

    On a system without time zone data, UTC is `datetime.timezone.utc`. Raises the errors of `ZoneInfo`.
    """
    is_utc = name in ("UTC", "utc")
    try:
        from zoneinfo import ZoneInfo  # imported lazily: settings modules import this package

        return ZoneInfo("UTC" if is_utc else name)
    except (ImportError, KeyError):  # ZoneInfoNotFoundError is a KeyError
        if is_utc:
            return timezone.utc
        raise


@lru_cache(maxsize=1)
def local_zone() -> tzinfo:
    """Return the system's time zone, or its current offset if its rules cannot be found."""
    from zoneinfo import ZoneInfo

    given = os.environ.get("TZ", "").lstrip(":") or "/etc/localtime"
    with suppress(ValueError):
        return get_zone(os.path.realpath(given).rpartition("zoneinfo/")[2] if given.startswith("/") else given)
    with suppress(OSError, ValueError), open(given, "rb") as file:  # noqa: PTH123 - pathlib is slow to import
        return ZoneInfo.from_file(file)
    return datetime.now().astimezone().tzinfo or timezone.utc
