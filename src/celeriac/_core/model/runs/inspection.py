"""What can be seen of a run from outside: its last log lines and its stack."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress

import msgspec
from msgspec import Struct

PACKAGE_DIR = __file__.removesuffix(__name__.partition(".")[2].replace(".", os.sep) + ".py")
"""The start of the file names of Celeriac's own code, whose lines and calls are not those of a task."""
LOG_BYTES_MAX = 8192
"""The size of the encoded log lines of one run."""
LINE_CHARS_MAX = 1000
"""Longer lines are cut in the middle. One line then fits into `LOG_BYTES_MAX`, however many characters are escaped."""


class LogLine(Struct, frozen=True, gc=False, array_like=True):
    """A record that a task has logged, or a line that it has printed."""

    number: int
    """1 for the first of its run. Earlier lines have been dropped if the first that is kept has a higher number."""
    at: float
    """POSIX seconds on the worker's clock."""
    level: str
    """The name of the log level, or PRINT."""
    text: str


class StackFrame(Struct, frozen=True, gc=False):
    """One call in a stack. Local variables are left out, because they may be secret."""

    file: str
    line: int
    function: str
    source: str = ""
    """The text of that line, if the worker can read the file."""


class Stack(Struct, frozen=True):
    """The calls of one thread, greenlet or coroutine, with the most recent last."""

    title: str
    frames: tuple[StackFrame, ...]


class TaskStack(Struct, frozen=True):
    """Where a running task is."""

    stacks: tuple[Stack, ...]
    """The task's own stack, and then those that it waits for."""
    note: str = ""
    """A sentence that explains why the stack is missing or may be that of another task."""
    worker: str = ""
    pid: int | None = None


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(LogLine).decode


class LogTail:
    """The last log lines of the job that one slot is running. It takes no lock, because a signal handler may log too.

    One instance serves all jobs of its slot, one after the other, so its user must set `seq` at the start of each.

    Args:
        lines_max: The number of lines that are kept.
        share: Called after each line with the job's number and `data`.
    """

    __slots__ = ("_count", "_data", "_kept", "_lines_max", "_of_seq", "_share", "last_record", "seq")

    def __init__(self, lines_max: int, share: Callable[[int, bytes], None]) -> None:
        self.seq = 0
        """The node's number of the current job. Setting it is all that a job without log lines costs."""
        self.last_record: object = None
        """Identifies the last record, which several handlers may write."""
        self._lines_max = lines_max
        self._share = share
        self._of_seq = 0
        """The job that `_data` belongs to. The lines of an earlier job are dropped only when a later one logs."""
        self._count = 0
        """The number of lines that this job has logged, including the dropped ones."""
        self._kept = 0
        """The number of lines in `_data`."""
        self._data = b""
        """The kept lines, each a `LogLine` in JSON and a line break."""

    @property
    def data(self) -> bytes:
        """The lines of the current job, for `decode_log`."""
        return self._data if self._of_seq == self.seq else b""

    def add(self, at: float, level: str, text: str) -> None:
        """Keep a line, and drop the oldest beyond the limits."""
        if not self._lines_max:
            return

        if self._of_seq != self.seq:
            self._data = b""
            self._kept = 0
            self._count = 0
            self._of_seq = self.seq

        if len(text) > LINE_CHARS_MAX:
            text = f"{text[: LINE_CHARS_MAX // 2 - 2]} ... {text[3 - LINE_CHARS_MAX // 2 :]}"
        if not text.isascii():
            text = text.encode("utf-8", "replace").decode()  # lone surrogates

        self._count += 1
        line = _encode(LogLine(self._count, at, level[:20], text)) + b"\n"
        data = self._data + line
        kept = self._kept + 1

        while kept > self._lines_max or len(data) > LOG_BYTES_MAX:
            data = data[data.find(b"\n") + 1 :]
            kept = kept - 1

        self._data = data
        self._kept = kept
        self._share(self._of_seq, data)


def decode_log(data: bytes) -> tuple[LogLine, ...]:
    """Return the lines in `LogTail.data`."""
    lines: list[LogLine] = []
    for each in data.splitlines():
        with suppress(msgspec.DecodeError, UnicodeDecodeError):  # its process was killed while it wrote this line
            lines.append(_decode(each))
    return tuple(lines)
