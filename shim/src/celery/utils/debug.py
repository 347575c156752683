"""Debugging aids: thread stacks, memory samples and detection of blocking calls."""

from __future__ import annotations

import signal
import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import TextIO

from celeriac.runtime.system import resident_bytes
from celeriac.worker.process import MemoryUse, format_size
from celeriac.worker.stacks import format_stacks

_memory = MemoryUse()

humanbytes = format_size


def cry() -> str:
    """Return the stacks of all threads."""
    return format_stacks()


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
