"""The standard streams and the keyboard."""

from __future__ import annotations

import ctypes
import errno
import io
import msvcrt
import os
import stat
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from ctypes import wintypes

assert sys.platform == "win32"

_ENABLE_VIRTUAL_TERMINAL_PROCESSING = 4
_PREFIXES = "\x00\xe0"
_ARROWS = {"H": "\x1b[A", "P": "\x1b[B"}
"""The escape sequence for each code that follows a prefix."""

_kernel32 = ctypes.WinDLL("kernel32")


def prepare_streams() -> None:
    """Write UTF-8 to files and pipes instead of a code page that lacks most characters, and let a console show colours."""
    for stream in (sys.__stdout__, sys.__stderr__):
        if isinstance(stream, io.TextIOWrapper):
            with suppress(OSError, ValueError):  # it is closed
                if not os.environ.get("PYTHONIOENCODING"):
                    stream.reconfigure(encoding="utf-8", errors="backslashreplace")
                handle = wintypes.HANDLE(msvcrt.get_osfhandle(stream.fileno()))
                mode = wintypes.DWORD()
                if _kernel32.GetConsoleMode(handle, ctypes.byref(mode)):
                    _kernel32.SetConsoleMode(handle, mode.value | _ENABLE_VIRTUAL_TERMINAL_PROCESSING)


def is_output_closed(error: OSError) -> bool:
    """Return whether an error of a command means that the reader of its output, such as `more`, has exited."""
    is_from_c_runtime = not error.winerror
    if error.errno == errno.EINVAL and error.filename is None and is_from_c_runtime:
        return stat.S_ISFIFO(os.fstat(1).st_mode)  # the C runtime has no better number for it
    return isinstance(error, BrokenPipeError)


@contextmanager
def keyboard() -> Generator[Callable[[float], str | None]]:
    """Yield a function that waits up to some seconds and returns what was typed at the console."""
    yield _read_key


def _read_key(wait_s: float) -> str:
    if not msvcrt.kbhit():
        time.sleep(wait_s)
        return ""
    key = msvcrt.getwch()
    return _ARROWS.get(msvcrt.getwch(), "") if key in _PREFIXES else key.replace("\r", "\n")
