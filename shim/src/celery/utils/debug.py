"""Debugging aids: thread stacks, memory samples and detection of blocking calls."""

from __future__ import annotations

import signal
import sys
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from io import StringIO
from typing import Any, TextIO

from celeriac._core.system.processes import resident_bytes
from celeriac.worker.memory import MemoryUse, format_size
from celeriac.worker.stacks import format_stacks
from celery.local import try_import

UNITS = ((2.0**40, "TB"), (2.0**30, "GB"), (2.0**20, "MB"), (2.0**10, "KB"), (0.0, "b"))

_memory = MemoryUse()


def hfloat(f: float, p: int = 5) -> int | str:
    """Return a whole number as an int, and any other as text with `p` significant digits."""
    return int(f) if f == int(f) else f"{f:.{p}}"


def humanbytes(s: float) -> str:
    """Format a number of bytes, for example as ``1.5KB``."""
    size, unit = next(pair for pair in UNITS if s >= pair[0])
    return f"{hfloat(s / (size or 1))}{unit}"


def sample(x: Sequence[Any], n: int, k: int = 0) -> Iterator[Any]:
    """Iterate over `n` evenly spaced items, starting at the index `k`."""
    return iter(x[k :: len(x) // n or 1][:n])


def ps() -> Any:
    """Return psutil's object for this process, or None if psutil is not installed."""
    psutil = try_import("psutil")
    return psutil and psutil.Process()


def cry(out: StringIO | None = None, sepchr: str = "=", seplen: int = 49) -> str:
    """Write the stacks of all threads to `out`, followed by a line of `seplen` times `sepchr`, and return its content."""
    out = StringIO() if out is None else out
    out.write(f"{format_stacks()}{sepchr * seplen}\n")
    return out.getvalue()


def mem_rss() -> str:
    """Return the resident memory of this process, such as ``52.27MB``."""
    return format_size(resident_bytes())


def sample_mem() -> str:
    """Record the resident memory for `memdump`, and return it."""
    return _memory.sample()


def memdump(samples: int = 10, file: TextIO | None = None) -> None:
    """Print the latest memory samples and the current size."""
    (file or sys.stdout).write(_memory.dump(samples))


@contextmanager
def blockdetection(timeout: float) -> Generator[None]:
    """Raise RuntimeError in a block of the main thread that takes more than `timeout` seconds. 0 disables this."""

    def on_alarm(*_: object) -> None:
        raise RuntimeError(f"blocked for more than {timeout} s")

    before = signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, timeout)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
