"""The logging setup of a process: handlers, formats and the redirection of task output.

`setup_logs` is called in the main process, and again in each forked one. Logging never fails a task: if the output is closed or
broken, only the line is lost.
"""

from __future__ import annotations

import io
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from logging.handlers import WatchedFileHandler
from operator import is_
from types import FunctionType
from typing import TYPE_CHECKING, Any, TextIO

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.logs.format import FORMAT, TASK_FORMAT, ColorFormatter, JsonFormatter, TaskFormatter
from celeriac._core.logs.redirect import RedirectedStream, original_stream
from celeriac._core.model.errors import CeleriacError, ImproperlyConfigured
from celeriac._core.runtime import logger_names
from celeriac._core.runtime.signals import after_setup_logger, after_setup_task_logger, setup_logging
from celeriac._core.system.files import open_for_appending
from celeriac._core.system.processes import log_fatal_error

PACKAGE_LOGGER = "celeriac"
LEVELS: Mapping[str, int] = {
    "DEBUG": logging.DEBUG,
    "INFO": logging.INFO,
    "WARNING": logging.WARNING,
    "WARN": logging.WARNING,
    "ERROR": logging.ERROR,
    "CRITICAL": logging.CRITICAL,
    "FATAL": logging.CRITICAL,
}
ROOT_LOGGER_HOOKS: list[Callable[..., bool]] = []
"""Functions that may configure the root logger in place of this module. The package for ``import celery`` adds one.

Each gets the root logger and the arguments of `after_setup_logger`, and returns whether it has configured the logger.
"""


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
    date_format: str | None = None
    task_date_format: str | None = None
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


def file_pattern_in(directory: str, pattern: str | None) -> str | None:
    """Return the pattern for `file_name_of` of a log file that is relative to `directory`, or None without a file."""
    return os.path.join(directory.replace("%", "%%"), pattern) if pattern else None  # noqa: PTH118 - not a path yet


def file_name_of(pattern: str, hostname: str, index: int) -> str:
    """Expand the placeholders in a log file name.

    ``%i`` is the process index, and ``%I`` the index with a leading dash (empty for 0). ``%p`` is the node name, ``%n``
    its part before the @, ``%h`` the host after it and ``%d`` the host's domain. ``%%`` is a percent sign.

    For example, ``%n%I.log`` becomes ``celery-2.log`` in process 2 of ``celery@example.com``.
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

    def _open(self) -> io.TextIOWrapper:
        return os.fdopen(open_for_appending(self.baseFilename), "a", encoding=self.encoding, errors=self.errors)

    def switch_to(self, path: str) -> None:
        """Write to another file from now on. The handler itself stays, with its formatter and filters."""
        if os.path.abspath(path) != self.baseFilename:  # noqa: PTH100 - as `logging` does
            other = _open_file(path)
            # `other` is only a way to open the file. It gets the old stream, and closes that.
            self.stream, other.stream = other.stream, self.stream
            self.baseFilename = other.baseFilename
            self.dev = other.dev
            self.ino = other.ino
            other.close()

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 - logging's name
        _handle_error(self.stream)


class _OwnStream(io.TextIOWrapper):
    """A stream on a file descriptor that this module owns."""


def _own_stderr() -> TextIO:
    """Return a duplicate of standard error, so that logging survives a task closing `sys.stderr`."""
    stderr = original_stream(sys.stderr)
    try:
        raw = os.fdopen(os.dup(stderr.fileno()), "wb")  # unlike FileIO, this converts for a Windows console
        return _OwnStream(raw, encoding="utf-8", errors="backslashreplace", line_buffering=True)
    except (OSError, ValueError, AttributeError):  # stderr is captured or missing
        return stderr


class _Installed:
    """The logging setup of this process, and the actions that undo it."""

    def __init__(self) -> None:
        self.options: LogOptions | None = None
        self.pid = 0
        """The process that has called `setup_logs`. In any other process, the setup is inherited through a fork."""
        self.files: list[_LogFile] = []
        self.factory: object = None
        """The record factory that this module has installed, or None if it wraps a factory of the app or a library."""
        self._undo: list[Callable[[], None]] = []

    def add(self, undo: Callable[[], None]) -> None:
        self._undo.append(undo)

    def undo(self) -> None:
        self.options = None
        self.files = []
        while self._undo:
            self._undo.pop()()


_installed = _Installed()


def is_set_up() -> bool:
    """Return whether `setup_logs` was called in this process or in the one that it was forked from."""
    return _installed.options is not None


def _hooked_methods() -> tuple[object, ...]:
    """Return the methods that error trackers and tracers replace in order to see every record."""
    logger = logging.Logger
    return logger.makeRecord, logger.handle, logger.callHandlers, logging.Handler.handle, logging.Formatter.format


# A method that had been replaced before this import is listed as None, so that it never counts as the standard one.
_STANDARD_METHODS = [
    method if type(method) is FunctionType and method.__globals__ is vars(logging) else None
    for method in _hooked_methods()
]
_WRITE_CHARS_MAX = 1024
"""The most characters that `write_info` joins into one write. A character takes up to 4 bytes.

A pipe keeps a write of up to 4,096 bytes in one piece, so the lines of other processes cannot land inside it.
"""


def write_info(logger: logging.Logger, action: str, *messages: str) -> bool:
    """Write lines at level INFO without a `LogRecord`, which costs several times as much as a line itself.

    This shortcut is correct only if nobody would miss the record: no further handler, no filter, no custom format and
    no error tracker. The caller checks that the level is enabled.

    `action` is the stable name of the event, such as ``task.succeeded``. A filter of `logger` that depends only on the
    level and the action can permit the shortcut, by offering a method ``admits(level, action)``.

    Returns:
        Whether the lines were written. After False, nothing was written, and the caller has to log them as usual.
    """
    handler = _only_own_handler()
    prefix = _prefix_without_record(handler, logger, action)
    if handler is None or prefix is None:
        return False
    lock = handler.lock
    if lock is None or handler.stream is None:
        return False

    with lock:
        if type(handler) is _LogFile:
            handler.reopenIfNeeded()
        stream = handler.stream
        text = ""
        for message in messages:
            if text and len(text) + len(prefix) + len(message) >= _WRITE_CHARS_MAX:
                stream.write(text)
                stream.flush()
                text = ""
            text += prefix + message + handler.terminator
        stream.write(text)
        stream.flush()
    return True


def reads_info_records(logger: logging.Logger, action: str) -> bool:
    """Return whether anything may read more of a line at level INFO than its text, so that `write_info` would decline."""
    return logger.isEnabledFor(logging.INFO) and _prefix_without_record(_only_own_handler(), logger, action) is None


def _prefix_without_record(handler: logging.Handler | None, logger: logging.Logger, action: str) -> str | None:
    """Return what precedes a line at level INFO, or None if something needs its record."""
    options = _installed.options
    if options is None or handler is None or not _passes_unseen(logger, action):
        return None
    formatter = handler.formatter
    return formatter.info_prefix(options.process) if type(formatter) is ColorFormatter else None


def _only_own_handler() -> _Terminal | _LogFile | None:
    """Return the worker's handler, unless something has been added to it, to the root logger or to `logging`."""
    handlers = logging.root.handlers
    if logging.getLogRecordFactory() is not _installed.factory or len(handlers) != 1:
        return None
    handler = handlers[0]
    if type(handler) is not _Terminal and type(handler) is not _LogFile:
        return None
    if handler.filters or handler.level or not all(map(is_, _hooked_methods(), _STANDARD_METHODS)):
        return None
    return handler


def _passes_unseen(logger: logging.Logger, action: str) -> bool:
    """Return whether a record at level INFO would reach the root logger without anything else reading it."""
    root = logging.root
    each: Any = logger
    while each is not root:
        if each.handlers or not each.propagate or type(each) is not logging.Logger:
            return False
        each = each.parent
    for each in logger.filters:  # noqa: SIM110 - no generator for each line
        if not hasattr(each, "admits") or not each.admits(logging.INFO, action):
            return False
    return True


def setup_logs(options: LogOptions) -> Callable[[], None]:
    """Configure logging and the redirection of task output in this process, and send the logging signals.

    This replaces an earlier setup. A forked process with the same options keeps that of its parent instead, including
    what signal receivers have changed, and only takes its own name and log file.

    Returns:
        A function that undoes the setup.

    Raises:
        ImproperlyConfigured: A level is unknown or the log file cannot be opened.
        Exception: What a receiver of `setup_logging` raised.
    """
    level = level_of(options.level)
    redirect_level = level_of(options.redirect_stdouts_level)

    before = _installed.options
    is_forked = _installed.pid != os.getpid()
    # The inherited setup is kept if the options differ only in the name and the number of the process.
    if is_forked and before is not None and replace(before, process=options.process, index=options.index) == options:
        _installed.options = options
        _installed.pid = os.getpid()
        for handler in _installed.files:
            handler.switch_to(_file_of(options) or "")
        return _installed.undo

    _installed.undo()
    _installed.options = options
    _installed.pid = os.getpid()
    try:
        _name_process_in_records()
        # If the signal has a receiver, the handlers are left to that receiver.
        if not setup_logging.send_or_raise(None, **_signal_arguments(options, options.format or FORMAT)):
            _setup_root_logger(options, level)
            setup_task_logger(options)
            if options.redirect_stdouts:
                redirect_streams(logging.getLogger(logger_names.REDIRECTED), redirect_level)
    except BaseException:
        _installed.undo()
        raise
    return _installed.undo


@contextmanager
def report_fatal_error() -> Iterator[None]:
    """Log an error that ends the program, and let it propagate with standard error no longer redirected.

    Python prints the error to standard error at exit. If that were still redirected, each line would become a log
    record at level WARNING, and a worker with a higher log level would end without showing why.
    """
    try:
        yield
    except (Exception, SystemExit) as error:
        is_plain_exit = isinstance(error, SystemExit) and isinstance(error.code, int | None)
        if is_set_up() and not is_plain_exit:
            sys.stderr = original_stream(sys.stderr)
            logs_to_stderr = all(isinstance(handler, _Terminal) for handler in logging.getLogger().handlers)
            if not isinstance(error, CeleriacError | SystemExit):
                log_fatal_error(error)
            elif not logs_to_stderr:  # otherwise the message would be there twice
                log_fatal_error(error, with_traceback=False)
        raise


def _name_process_in_records() -> None:
    """Set `processName` in every record to the worker's name for the process, which Python does not know."""
    make = logging.getLogRecordFactory()

    def make_named(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make(*args, **kwargs)
        if _installed.options is not None:
            record.processName = _installed.options.process
        return record

    logging.setLogRecordFactory(make_named)
    _installed.factory = make_named if make is logging.LogRecord else None
    _installed.add(lambda: logging.setLogRecordFactory(make))


def _setup_root_logger(options: LogOptions, level: int) -> None:
    """Give the root logger its handlers and level, and send `after_setup_logger`.

    The app's own handlers stay only if `hijack_root` is off. Unless one of `ROOT_LOGGER_HOOKS` configures the
    logger, it gets the level, and the worker's handler if it has no other.
    """
    root = logging.getLogger()
    is_kept = not options.hijack_root and _has_handler(root)
    arguments = _signal_arguments(options, options.format or FORMAT)
    _replace_handlers(root, root.handlers[:] if is_kept else [], root.level)
    if not any(hook(root, **arguments) for hook in ROOT_LOGGER_HOOKS):
        _replace_handlers(root, root.handlers[:] or [make_handler(options, is_task=False)], level)
    if options.hijack_root:
        # A handler on Celeriac's own logger would write each of the worker's lines a second time.
        for logger in _lineage(logging.getLogger(PACKAGE_LOGGER)):
            _replace_handlers(logger, [], logger.level)
    after_setup_logger.send(None, logger=root, **arguments)


def setup_task_logger(options: LogOptions) -> None:
    """Give the parent of the task loggers its handler and level, and send `after_setup_task_logger`."""
    logger = logging.getLogger(logger_names.TASK)
    level = level_of(options.level)
    if options.hijack_root or not any(map(_has_handler, _lineage(logger))):
        _replace_handlers(logger, [make_handler(options, is_task=True)], level)
        _set(logger, "propagate", False)
    after_setup_task_logger.send(None, logger=logger, **_signal_arguments(options, options.task_format or TASK_FORMAT))


def _lineage(logger: logging.Logger) -> Iterator[logging.Logger]:
    """Yield a logger and its ancestors, without the root logger."""
    while logger.parent is not None:
        yield logger
        logger = logger.parent


def _has_handler(logger: logging.Logger) -> bool:
    return any(not isinstance(handler, logging.NullHandler) for handler in logger.handlers)


def _signal_arguments(options: LogOptions, line_format: str) -> dict[str, Any]:
    file = _file_of(options)
    colorize = wants_color(options.color, original_stream(sys.stderr) if file is None else None, os.environ)
    return {"loglevel": level_of(options.level), "logfile": file, "format": line_format, "colorize": colorize}


def _file_of(options: LogOptions) -> str | None:
    return None if options.file is None else file_name_of(options.file, options.hostname, options.index)


def make_handler(options: LogOptions, *, is_task: bool) -> logging.Handler:
    """Create a handler for the log file or standard error, with the format for task loggers or for all others."""
    file = _file_of(options)
    handler: logging.Handler
    if file is None:
        handler = _Terminal(stream := _own_stderr())
        color = wants_color(options.color, stream, os.environ)
    else:
        handler = _open_file(file)
        color = False
        _installed.files.append(handler)
    handler.setFormatter(_formatter(options, is_task=is_task, color=color))
    _installed.add(handler.close)
    return handler


def _open_file(path: str) -> _LogFile:
    try:
        return _LogFile(path, encoding="utf-8", errors="backslashreplace")
    except OSError as error:
        raise ImproperlyConfigured(f"log file {path!r} cannot be opened: {error.strerror or error}") from error


def _formatter(options: LogOptions, *, is_task: bool, color: bool) -> logging.Formatter:
    if options.json:
        return JsonFormatter(options.hostname)
    if is_task:
        return TaskFormatter(options.task_format or TASK_FORMAT, color, options.task_date_format)
    return ColorFormatter(options.format or FORMAT, color, options.date_format)


def _replace_handlers(logger: logging.Logger, handlers: list[logging.Handler], level: int) -> None:
    before = logger.handlers[:]
    level_before = logger.level

    def undo() -> None:
        logger.handlers[:] = before
        logger.setLevel(level_before)

    logger.handlers[:] = handlers
    logger.setLevel(level)
    _installed.add(undo)


def _set(target: Any, name: str, value: object) -> None:
    """Set an attribute until the logging setup is undone."""
    before = getattr(target, name)
    setattr(target, name, value)
    _installed.add(lambda: setattr(target, name, before))


def redirect_streams(logger: logging.Logger, level: int, names: Sequence[str] = ("stdout", "stderr")) -> None:
    """Log each line that is written to these streams of `sys`."""
    for name in names:
        _set(sys, name, RedirectedStream(logger, level, original_stream(getattr(sys, name))))
