"""Click parameter types for CLI options."""

from __future__ import annotations

import json
import logging
import math
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any

import click

from celeriac._core.model.errors import ImproperlyConfigured, InvalidArgument
from celeriac._core.model.message import PRIORITY_MAX
from celeriac._core.rules.durations import seconds_of, since_at
from celeriac._core.rules.options import nearest
from celeriac._core.rules.typed_names import trimmed
from celeriac._settings.pools import parse_pool_names
from celeriac._settings.validate import is_auto

if TYPE_CHECKING:
    _ParamType = click.ParamType[Any]
    _Choice = click.Choice[str]
else:
    # These are generic only in newer releases of click.
    _ParamType = click.ParamType
    _Choice = click.Choice

_POSIX_TIME = re.compile(r"\d{10}(\.\d+)?")
_SHOWN_MAX = 60
"""Number of characters shown around a JSON syntax error; chosen to fit on one terminal line."""


class OrEmpty(_ParamType):
    """A value of another type, or an empty text, which counts as not given: ``--concurrency=$UNSET``."""

    def __init__(self, kind: _ParamType) -> None:
        self._kind = kind
        self.name = kind.name

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the converted value, or None for an empty one."""
        return self._kind.convert(value, param, ctx) if str(value).strip() else None


class OrAuto(OrEmpty):
    """Like `OrEmpty`, or the word ``auto``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return ``"auto"``, the converted value, or None for an empty one."""
        return "auto" if is_auto(value) else super().convert(value, param, ctx)


class StateChoice(_Choice):
    """A state, given by the word that commands show for it, or by the value that Python and JSON have for it."""

    def __init__(self, values_by_word: Mapping[str, str]) -> None:
        super().__init__(list(values_by_word), case_sensitive=False)
        self._values_by_word = values_by_word

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the value of the state."""
        for known in self._values_by_word.values():
            if known.lower() == str(value).lower():
                return known

        return self._values_by_word[super().convert(value, param, ctx)]


class JsonType(_ParamType):
    """A JSON value of one kind: `list`, `dict`, or `object` for any."""

    name = "json"

    def __init__(self, kind: type, example: str) -> None:
        self._kind = kind
        self._example = example

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse the JSON, showing the position of a syntax error."""
        if not isinstance(value, str):
            return value
        try:
            found = json.loads(value)
        except ValueError as exc:
            self.fail(f"{_json_error(value, exc)}\nExample: {self._example}", param, ctx)
        if not isinstance(found, self._kind):
            wanted = "a list" if self._kind is list else "an object"
            self.fail(f"{value} is valid JSON, but not {wanted}. Example: {self._example}", param, ctx)
        return found


def _json_error(text: str, error: ValueError) -> str:
    if not isinstance(error, json.JSONDecodeError):
        return f"invalid JSON: {error}."
    lines = text.splitlines() or [""]
    line = lines[min(error.lineno, len(lines)) - 1]
    start = max(0, error.colno - 1 - _SHOWN_MAX // 2)
    shown = line[start : start + _SHOWN_MAX]
    pointer = " " * (error.colno - 1 - start) + "^"
    where = f"line {error.lineno}, column {error.colno}" if len(lines) > 1 else f"column {error.colno}"
    return f"invalid JSON: {error.msg} at {where}:\n    {shown}\n    {pointer}"


class DateTimeType(_ParamType):
    """An ISO 8601 date and time of a call. It needs a zone, except that the command ``celery`` reads it as UTC."""

    name = "moment"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> datetime:
        """Return an aware datetime."""
        if isinstance(value, datetime):
            return value
        moment = parse_datetime(str(value))
        if moment is None:
            self.fail(f"{value!r} is not a valid date and time. Example: {_example_datetime()}", param, ctx)
        if moment.tzinfo is not None:
            return moment

        is_celery_command = ctx is not None and ctx.find_root().info_name == "celery"
        if not is_celery_command:
            typed = moment.isoformat()
            self.fail(f"{value!r} has no time zone. Write {typed}Z for UTC, or an offset: {typed}+02:00", param, ctx)
        return moment.replace(tzinfo=timezone.utc)


class SecondsOrDateTimeType(DateTimeType):
    """A time from now, as for `FromNowType`, or a date and time."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return seconds as a float, or an aware datetime."""
        seconds = _seconds_from_now(value)
        if seconds is not None:
            return seconds

        if parse_datetime(str(value)) is None:
            text = f"{value!r} is not a valid time. Use seconds (300), a duration (5m) or a date and time ({_example_datetime()})"
            self.fail(text, param, ctx)
        return super().convert(value, param, ctx)


class FromNowType(_ParamType):
    """A duration such as ``5m``, or a number of seconds. As in a call, that number may be negative."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return seconds."""
        seconds = _seconds_from_now(value)
        return DURATION.convert(value, param, ctx) if seconds is None else seconds


def _seconds_from_now(value: Any) -> float | None:
    """Return the seconds of a finite number or a duration, or None for anything else."""
    with suppress(ValueError):
        seconds = seconds_of(value) if str(value).strip()[-1:].isalpha() else float(value)
        if math.isfinite(seconds):
            return seconds
    return None


class DurationType(_ParamType):
    """A duration such as ``300ms`` or ``1h 30m``, or a number of seconds."""

    name = "duration"

    def __init__(self, *, may_be_zero: bool = True) -> None:
        self._may_be_zero = may_be_zero

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return seconds."""
        with suppress(ValueError):  # reported below
            seconds = seconds_of(value if str(value).strip()[-1:].isalpha() else float(value))
            if seconds or self._may_be_zero:
                return seconds
        text = f"{value!r} is not a valid duration. Use 300ms, 30s, 5m, 2h, 1d, or a number of seconds."
        return self.fail(text, param, ctx)


class SinceType(_ParamType):
    """A past time: an age such as ``15m``, an ISO 8601 date and time, or POSIX seconds as in JSON output."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return POSIX seconds."""
        try:
            return since_at(float(value) if _POSIX_TIME.fullmatch(str(value)) else value, time.time())
        except InvalidArgument as exc:
            self.fail(exc.message, param, ctx)


def parse_datetime(text: str) -> datetime | None:
    """Parse ISO 8601 text into a datetime in UTC, or a naive one if it has no zone. Return None if it is invalid."""
    # Python 3.10 does not accept the Z suffix.
    plain = f"{text[:-1]}+00:00" if text[-1:] in {"Z", "z"} else text
    try:
        moment = datetime.fromisoformat(plain)
        return moment if moment.tzinfo is None else moment.astimezone(timezone.utc)
    except (ValueError, OverflowError):
        return None


def _example_datetime() -> str:
    return (datetime.now(timezone.utc) + timedelta(hours=1)).strftime("%Y-%m-%dT%H:%M:%SZ")


class NameType(_ParamType):
    """A name or a key that a command may store. With a space at its end, it would be a second one that looks the same."""

    name = "text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the name without spaces at its ends."""
        try:
            return str(trimmed("name", value))
        except InvalidArgument as error:
            self.fail(error.message, param, ctx)


class NameListType(_ParamType):
    """A comma-separated list of names."""

    name = "names"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, ...]:
        """Return the names without duplicates or empty entries."""
        if isinstance(value, tuple):
            return value
        names = [part.strip() for part in str(value).split(",")]
        found = tuple(dict.fromkeys(name for name in names if name))
        if not found:
            self.fail("no name given. Separate names with commas: mail,celery", param, ctx)
        return found


class LogLevelType(_ParamType):
    """A log level by name or number."""

    name = "level"
    _NAMES = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL", "FATAL")

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the level's name, or its number as a string if it has no name."""
        text = str(value).strip().upper()
        if text.isdigit():
            return str(logging.getLevelName(int(text))).rpartition(" ")[2]
        if text == "WARN":
            return "WARNING"
        if text in self._NAMES:
            return "CRITICAL" if text == "FATAL" else text
        near = nearest(text, self._NAMES, is_wrong=True)
        meant = f" Did you mean {near}?" if near else ""
        return self.fail(f"{value!r} is not a log level. Use one of {', '.join(self._NAMES)}.{meant}", param, ctx)


class PriorityType(_ParamType):
    """A task priority, by number or name."""

    name = "priority"
    _NAMES = ("high", "normal", "low")

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | str:
        """Return the priority as an int or a lowercase name."""
        text = str(value).lower()
        if text in self._NAMES:
            return text
        if text.isdigit() and int(text) <= PRIORITY_MAX:
            return int(text)
        return self.fail(
            f"{value!r} is not a priority. Use 0 to 9 (up to 255 on RabbitMQ), or {', '.join(self._NAMES)}.", param, ctx
        )


class PoolListType(_ParamType):
    """A comma-separated list of pools. Celery's pool names and class paths are also accepted."""

    name = "pool"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the canonical pool names, comma-separated, with the default pool first."""
        try:
            return ",".join(parse_pool_names(str(value)))
        except ImproperlyConfigured as exc:
            # Not `fail`: the command's parser reads the cause, to learn whether the app may still add this pool.
            raise click.BadParameter(str(exc), ctx, param) from exc


JSON_LIST = JsonType(list, "-a '[2, \"text\"]'")
JSON_OBJECT = JsonType(dict, "-k '{\"x\": 2}'")
DATETIME = DateTimeType()
SECONDS_OR_DATETIME = SecondsOrDateTimeType()
DURATION = DurationType()
FROM_NOW = FromNowType()
SINCE = SinceType()
NAME = NameType()
NAMES = NameListType()
LEVEL = LogLevelType()
PRIORITY = PriorityType()
POOL_NAMES = PoolListType()
