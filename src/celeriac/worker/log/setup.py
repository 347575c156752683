"""Logging setup for worker processes: handlers, formats and the redirection of task output.

`setup_logs` is called once per process, and again in each child. Logging never fails a task: if the output is closed or
broken, only the line is lost.
"""

from __future__ import annotations

import io
import logging
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from logging.handlers import WatchedFileHandler
from typing import TYPE_CHECKING, Any, TextIO

from msgspec import Struct

from celeriac.model.errors import ImproperlyConfigured
from celeriac.worker.log.format import FORMAT, TASK_FORMAT, ColorFormatter, JsonFormatter, TaskFormatter
from celeriac.worker.log.redirect import RedirectedStream, original_stream

PACKAGE_LOGGER = "celeriac"
TASK_LOGGER = "celeriac.task"
"""The parent of all task loggers. Its log lines include the task's name and id."""
REDIRECT_LOGGER = "celeriac.redirected"
LEVELS: Mapping[str, int] = {
    "DEBUG": logging.DEBUG,
    "INFO": logging.INFO,
    "WARNING": logging.WARNING,
    "WARN": logging.WARNING,
    "ERROR": logging.ERROR,
    "CRITICAL": logging.CRITICAL,
    "FATAL": logging.CRITICAL,
}


class LogOptions(Struct, frozen=True):
    """The logging options of a process.

    Attributes:
        format: The format of log lines. Empty selects the default, as it does for `task_format`.
        color: Whether to colour log lines. None colours them on a terminal.
        hijack_root: Whether to replace root handlers that the app has installed.
        process: The value of ``%(processName)s``.
        index: The child's number, or 0 in the main and node processes, for ``%i`` and ``%I`` in `file`.
    """

    level: str | int = "WARNING"
    file: str | None = None
    format: str = ""
    task_format: str = ""
    color: bool | None = None
    json: bool = False
    redirect_stdouts: bool = True
    redirect_stdouts_level: str | int = "WARNING"
    hijack_root: bool = True
    hostname: str = ""
    process: str = "MainProcess"
    index: int = 0


def level_of(level: str | int) -> int:
    """Return the number of a log level given by number or by case-insensitive name.

    Raises:
        ImproperlyConfigured: The level is unknown.
    """
    if isinstance(level, int):
        return level
    found = LEVELS.get(level.strip().upper())
    if found is not None:
        return found
    if level.strip().isdigit():
        return int(level)
    names = ", ".join(name for name in LEVELS if name not in {"WARN", "FATAL"})
    raise ImproperlyConfigured(f"{level!r} is not a log level; use one of {names}")


def file_name_of(pattern: str, hostname: str, index: int) -> str:
    """Expand the placeholders in a log file name.

    ``%i`` is the process index, and ``%I`` the index with a leading dash (empty for 0). ``%p`` is the node name, ``%n``
    its part before the @, ``%h`` the host after it and ``%d`` the host's domain. ``%%`` is a percent sign.
    """
    name, _, host = hostname.partition("@")
    values = {
        "i": str(index),
        "I": f"-{index}" if index else "",
        "p": hostname,
        "h": host,
        "n": name,
        "d": host.partition(".")[2],
        "%": "%",
    }
    parts: list[str] = []
    rest = iter(pattern)
    for char in rest:
        if char == "%":
            code = next(rest, "")
            parts.append(values.get(code, char + code))
        else:
            parts.append(char)
    return "".join(parts)


def wants_color(option: bool | None, stream: TextIO | None, environ: Mapping[str, str]) -> bool:
    """Return whether to colour log lines.

    Colour is always off for a file (`stream` is None) and with NO_COLOR. Otherwise `option` decides; if it is None,
    colour is on for any terminal except a dumb one.
    """
    if stream is None or option is False or environ.get("NO_COLOR"):
        return False
    if option is True:
        return True
    try:
        return stream.isatty() and environ.get("TERM") != "dumb"
    except ValueError:  # closed
        return False


class _NamedProcess(logging.Filter):
    """A filter that sets `processName` to the worker's name for the process, which Python does not know."""

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process

    def filter(self, record: logging.LogRecord) -> bool:
        record.processName = self._process
        return True


def _handle_error(stream: TextIO | None) -> None:
    """Report a logging error on `stream`, if possible. Avoids `sys.stderr`, which may be redirected to the log."""
    error = sys.exc_info()[1]
    if error is None or isinstance(error, OSError) or stream is None:
        return
    try:
        stream.write(f"a log record could not be written: {type(error).__name__}: {error}\n")
    except (OSError, ValueError):
        return


if TYPE_CHECKING:
    _Stream = logging.StreamHandler[TextIO]
else:
    _Stream = logging.StreamHandler


class _Terminal(_Stream):
    """A stream handler that tolerates a closed or broken stream."""

    def close(self) -> None:
        """Close the handler, and the stream too if it is a private duplicate."""
        stream = self.stream
        super().close()
        if isinstance(stream, _OwnStream):
            with suppress(OSError):
                stream.close()

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 - logging's name
        _handle_error(self.stream)


class _LogFile(WatchedFileHandler):
    """A file handler that reopens its file after rotation."""

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 - logging's name
        _handle_error(self.stream)


class _OwnStream(io.TextIOWrapper):
    """A stream on a file descriptor that this module owns."""


def _own_stderr() -> TextIO:
    """Return a duplicate of standard error, so that logging survives a task closing `sys.stderr`."""
    stderr = original_stream(sys.stderr)
    try:
        raw = io.BufferedWriter(io.FileIO(os.dup(stderr.fileno()), "w"))
        return _OwnStream(raw, encoding="utf-8", errors="backslashreplace", line_buffering=True)
    except (OSError, ValueError, AttributeError):  # stderr is captured or missing
        return stderr


class _Installed:
    """The undo actions for the logging changes made in this process."""

    def __init__(self) -> None:
        self._undo: list[Callable[[], None]] = []

    def add(self, undo: Callable[[], None]) -> None:
        self._undo.append(undo)

    def undo(self) -> None:
        while self._undo:
            self._undo.pop()()


_installed = _Installed()


def setup_logs(options: LogOptions) -> Callable[[], None]:
    """Configure logging and the redirection of task output in this process, replacing any earlier setup.

    Returns:
        A function that undoes the setup.

    Raises:
        ImproperlyConfigured: A level is unknown or the log file cannot be opened.
    """
    level = level_of(options.level)
    redirect_level = level_of(options.redirect_stdouts_level)
    handlers = _handlers(options)
    _installed.undo()
    root = logging.getLogger()
    if options.hijack_root or not root.handlers:
        _replace_handlers(root, [handlers[0]], level)
    task_logger = logging.getLogger(TASK_LOGGER)
    _replace_handlers(task_logger, [handlers[1]], level)
    _set(task_logger, "propagate", False)
    for handler in handlers:
        _installed.add(handler.close)
    if options.redirect_stdouts:
        _redirect(redirect_level)
    return _installed.undo


def _handlers(options: LogOptions) -> tuple[logging.Handler, logging.Handler]:
    """Create the root handler and the handler for task loggers."""
    made: list[logging.Handler] = []
    stream = _own_stderr() if options.file is None else None
    color = wants_color(options.color, stream, os.environ)
    for is_task in (False, True):
        handler: logging.Handler
        if stream is not None:
            handler = _Terminal(stream)
        else:
            handler = _open_file(file_name_of(options.file or "", options.hostname, options.index))
        handler.addFilter(_NamedProcess(options.process))
        handler.setFormatter(_formatter(options, is_task=is_task, color=color))
        made.append(handler)
    return made[0], made[1]


def _open_file(path: str) -> logging.Handler:
    try:
        return _LogFile(path, encoding="utf-8", errors="backslashreplace")
    except OSError as error:
        raise ImproperlyConfigured(f"log file {path!r} cannot be opened: {error.strerror or error}") from error


def _formatter(options: LogOptions, *, is_task: bool, color: bool) -> logging.Formatter:
    if options.json:
        return JsonFormatter(options.hostname)
    if is_task:
        return TaskFormatter(options.task_format or TASK_FORMAT, use_color=color)
    return ColorFormatter(options.format or FORMAT, use_color=color)


def _replace_handlers(logger: logging.Logger, handlers: list[logging.Handler], level: int) -> None:
    before, level_before = logger.handlers[:], logger.level

    def undo() -> None:
        logger.handlers[:] = before
        logger.setLevel(level_before)

    logger.handlers[:] = handlers
    logger.setLevel(level)
    _installed.add(undo)


def _set(target: Any, name: str, value: object) -> None:
    before = getattr(target, name)
    setattr(target, name, value)
    _installed.add(lambda: setattr(target, name, before))


def _redirect(level: int) -> None:
    logger = logging.getLogger(REDIRECT_LOGGER)
    for name in ("stdout", "stderr"):
        _set(sys, name, RedirectedStream(logger, level, original_stream(getattr(sys, name))))
