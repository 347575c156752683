"""The standard streams and the keyboard."""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager


def prepare_streams() -> None:
    """Make the standard streams accept any text, and colours if they are a terminal. Here they already do."""


def is_output_closed(error: OSError) -> bool:
    """Return whether an error of a command means that the reader of its output, such as `head`, has exited."""
    return isinstance(error, BrokenPipeError)


@contextmanager
def keyboard() -> Generator[Callable[[float], str | None]]:
    """Deliver the keys of standard input, which is a terminal, at once and without echo.

    Yields:
        A function that waits up to some seconds and returns what was typed, or None at the end of input.
    """
    import termios
    import tty

    fd = sys.stdin.fileno()

    def read(wait_s: float) -> str | None:
        if not select.select([fd], [], [], wait_s)[0]:
            return ""
        data = os.read(fd, 1024)
        return data.decode(errors="ignore") if data else None

    mode = termios.tcgetattr(fd)
    tty.setcbreak(fd)  # keeps Ctrl-C working
    try:
        yield read
    finally:
        termios.tcsetattr(fd, termios.TCSANOW, mode)
