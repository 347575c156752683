"""Redirection of task output to the log."""

from __future__ import annotations

import io
import logging
import threading
from contextlib import suppress
from typing import Any, TextIO

from celeriac._core.model.runs.context import Run, leave_run, peek_run, set_current_run

_LINE_CHARS_MAX = 8192
"""An unterminated line longer than this is logged in pieces."""
UNFINISHED_LINES: dict[int, RedirectedStream] = {}
"""The streams that hold text without a final newline, with one entry for each stream and thread that has such text.

The key is ``id(vars(pending))``, which differs between threads because each has its own attributes of a `_Pending`. A
child tests this dict after each task, and calls `flush_unfinished_lines` only if it is not empty.
"""


class _Pending(threading.local):
    """Per-thread state: the unterminated text, and whether a redirected line is being logged."""

    text = ""
    run: Run | None = None
    """The run that has written the text. Coroutines share a thread, and so do the successive tasks of a slot."""
    logging = False


class RedirectedStream(io.TextIOBase):
    """A replacement for `sys.stdout` or `sys.stderr` that logs each printed line.

    Anything that a handler prints while it writes such a record goes to the original stream, which prevents recursion.
    The stream cannot be closed, because it belongs to the worker and not to a task.

    Args:
        logger: The logger that receives the lines.
        level: The level at which they are logged.
        original: The stream that this one replaces.
    """

    # Plain attributes, because libraries assign them.
    encoding = "utf-8"
    errors = "backslashreplace"
    mode = "w"
    name = None
    line_buffering = True
    write_through = False

    def __init__(self, logger: logging.Logger, level: int, original: TextIO) -> None:
        super().__init__()
        self.original = original
        self._logger = logger
        self._level = level
        self._pending = _Pending()

    @property
    def buffer(self) -> Any:
        """The binary buffer of the original stream. Writes to it bypass the log."""
        return self.original.buffer

    def reconfigure(self, **options: Any) -> None:
        """Accept the options of `io.TextIOWrapper.reconfigure`. Lines are logged as text, so none of them applies."""
        del options

    def writable(self) -> bool:
        """Return True."""
        return True

    def isatty(self) -> bool:
        """Return False, because a log is not a terminal."""
        return False

    def fileno(self) -> int:
        """Return the file descriptor of the original stream."""
        return self.original.fileno()

    def write(self, text: str, /) -> int:
        """Log the lines that `text` completes, and buffer the rest until a newline or `flush`."""
        pending = self._pending
        if pending.logging:
            with suppress(OSError, ValueError, AttributeError):
                self.original.write(text)
            return len(text)

        # Buffered text of another run is logged first, so that it does not become part of this run's line.
        if pending.text and pending.run is not peek_run():
            self.flush()
        *lines, rest = (pending.text + text).split("\n")
        if len(rest) > _LINE_CHARS_MAX:
            lines.append(rest)
            rest = ""

        pending.text = rest
        pending.run = peek_run() if rest else None
        if rest:
            UNFINISHED_LINES[id(vars(pending))] = self
        else:
            UNFINISHED_LINES.pop(id(vars(pending)), None)

        for line in lines:
            self._log(line)
        return len(text)

    def flush(self) -> None:
        """Log the buffered partial line."""
        if not UNFINISHED_LINES:  # a greenlet's first use of `_pending` is costly
            return

        pending = self._pending
        try:
            text = pending.text
        except RuntimeError:
            return  # greenlet-local state is gone during interpreter shutdown; raising would change the exit code

        if text and not pending.logging:
            # The line is logged in the name of the run that has printed it, which may no longer be the current one.
            token = set_current_run(pending.run)
            pending.text = ""
            pending.run = None
            UNFINISHED_LINES.pop(id(vars(pending)), None)
            try:
                self._log(text)
            finally:
                leave_run(token)

    def close(self) -> None:
        """Flush, but stay open for later tasks."""
        self.flush()

    def _log(self, line: str) -> None:
        line = line.rstrip()
        if not line:
            return
        pending = self._pending
        pending.logging = True
        try:
            with suppress(Exception):  # a handler is user code; printing never fails a task
                self._logger.log(self._level, "%s", line, extra={"action": "task.printed"})
        finally:
            pending.logging = False


def flush_unfinished_lines() -> None:
    """Log the unterminated lines of this thread."""
    for stream in set(UNFINISHED_LINES.copy().values()):
        stream.flush()


def original_stream(stream: TextIO) -> TextIO:
    """Return the real stream behind a redirected one, for output such as the banner that must bypass the log."""
    return stream.original if isinstance(stream, RedirectedStream) else stream
