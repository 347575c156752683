"""Log formatters: coloured text, text with the current task, and JSON."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Mapping
from datetime import datetime, timezone
from typing import Any

import msgspec

from celeriac._core.model.runs.context import get_current_run
from celeriac._core.runtime.plain_text import escape_controls
from celeriac._core.wire.saferepr import saferepr

FORMAT = "[%(asctime)s: %(levelname)s/%(processName)s] %(message)s"
TASK_FORMAT = "[%(asctime)s: %(levelname)s/%(processName)s] %(task_name)s[%(task_id)s]: %(message)s"
"""Both formats match Celery's defaults, so existing log parsers keep working."""

NO_TASK = "???"
"""The task name and id in a line logged outside a task."""

_RECORD_ATTRIBUTES = frozenset({*vars(logging.makeLogRecord({})), "asctime", "message", "task_name", "task_id"})
"""The attributes that `logging` and the text formatters give a record."""

_RESET = "\x1b[0m"
_COLORS: Mapping[int, str] = {
    logging.DEBUG: "\x1b[34m",
    logging.WARNING: "\x1b[33m",
    logging.ERROR: "\x1b[31m",
    logging.CRITICAL: "\x1b[1;35m",
}
COLOR_CODE = re.compile(r"\x1b\[[0-9;]*m")

_LINE_BREAK = re.compile(r"\n(?=.)")
_BREAK_BEFORE_BRACKET = re.compile(r"\n(?=[^\x00-\x7f]*[\[{].)")
"""A line break before what looks like a text or JSON record, perhaps behind invisible characters."""


class ColorFormatter(logging.Formatter):
    """A formatter that can colour each line by its level.

    A record may quote users' text. So its own colours are dropped, its other control characters are escaped, and each
    further line that could pass for a record is indented.

    Args:
        fmt: A `logging` format string.
        use_color: Whether to add colour. Pass False for files and pipes.
        datefmt: A `time.strftime` format for ``%(asctime)s``.
    """

    def __init__(self, fmt: str | None = None, use_color: bool = True, datefmt: str | None = None) -> None:
        super().__init__(fmt, datefmt)
        self.use_color = use_color
        self._second: tuple[object, str] = (None, "")
        """The cache of `_date_and_time`: ``((POSIX second, self.converter), text)`` of its most recent call."""

    def _date_and_time(self, at: int) -> str:
        key = (at, self.converter)
        known_key, text = self._second
        if known_key != key:
            text = time.strftime(self.default_time_format, self.converter(at))
            self._second = (key, text)
        return text

    def info_prefix(self, process: str) -> str | None:
        """Return the text that `format` would put before a message at level INFO that is logged now.

        An example is ``[2027-01-03 06:40:00,500: INFO/MainProcess] ``. With it, a frequent line can be written without
        the cost of a `LogRecord`. Return None if this formatter does not have the default formats.
        """
        if self._fmt != FORMAT or self.datefmt or not self.default_msec_format:
            return None
        seconds, millis = divmod(time.time_ns() // 1_000_000, 1000)
        at = self.default_msec_format % (self._date_and_time(seconds), millis)
        return f"[{at}: {logging.getLevelName(logging.INFO)}/{process}] "

    def format(self, record: logging.LogRecord) -> str:
        """Format a record, in colour if enabled."""
        text = super().format(record)
        if not text.isprintable():
            text = self._as_one_record(text)

        color = _COLORS.get(record.levelno) if self.use_color else None
        return text if color is None else f"{color}{text}{_RESET}"

    def _as_one_record(self, text: str) -> str:
        text = escape_controls(COLOR_CODE.sub("", text), keeps_lines=True)
        # Where records begin with a bracket, as by default, tracebacks keep the margin that log parsers expect. In
        # another format, any line could pass for a record.
        has_bracket = (self._fmt or "").startswith("[")
        return (_BREAK_BEFORE_BRACKET if has_bracket else _LINE_BREAK).sub("\n  ", text)


class TaskFormatter(ColorFormatter):
    """A formatter that provides ``%(task_name)s`` and ``%(task_id)s`` of the current task, also for custom handlers."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record with the name and id of the current task."""
        name, task_id = current_task_names()
        values = record.__dict__
        values.setdefault("task_name", name)
        values.setdefault("task_id", escape_controls(task_id))
        return super().format(record)


class JsonFormatter(logging.Formatter):
    """A formatter that writes one JSON object per line.

    The keys are time, level, logger, process, pid and message, plus hostname, task, task_id, action, data, exception
    and stack where they apply. Fields passed as ``extra=`` are added under their own names.
    """

    def __init__(self, hostname: str = "") -> None:
        super().__init__()
        self._hostname = hostname
        self._encode = msgspec.json.Encoder(enc_hook=saferepr).encode

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as one line of JSON."""
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, timezone.utc).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "process": record.processName,
            "pid": record.process,
            "message": record.getMessage(),
        }

        if self._hostname:
            line["hostname"] = self._hostname
        name, task_id = current_task_names()
        if task_id != NO_TASK:
            line["task"] = name
            line["task_id"] = task_id

        for name, value in record.__dict__.items():
            if name not in _RECORD_ATTRIBUTES:
                line.setdefault(name, value)
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        if record.stack_info:
            line["stack"] = record.stack_info

        try:
            text = self._encode(line).decode()
        except (ValueError, TypeError, RecursionError, OverflowError):
            # Non-string keys, surrogates or cycles: fall back to a string for every value.
            text = self._encode({key: _plain(value) for key, value in line.items()}).decode()
        # JSON has escaped the control characters of ASCII, but no others.
        return text if text.isascii() else escape_controls(text)


def _plain(value: object) -> str:
    text = value if isinstance(value, str) else saferepr(value)
    return text.encode("utf-8", "backslashreplace").decode()


def current_task_names() -> tuple[str, str]:
    """Return the name and id of the current task, or `NO_TASK` for both outside a task."""
    run = get_current_run()
    if run is None:
        return NO_TASK, NO_TASK
    return run.task.name, run.context.id or NO_TASK
