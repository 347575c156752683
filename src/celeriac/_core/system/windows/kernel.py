"""The calls for processes, job objects and events that the standard library does not offer."""

from __future__ import annotations

import ctypes
import sys
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPVOID, UINT
from typing import Any

assert sys.platform == "win32"

_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)


def _declare(name: str, result: Any, *arguments: Any) -> Any:
    """Return a function of kernel32 that raises OSError when its result is zero."""

    def check(value: Any, *_call: Any) -> Any:
        if not value:
            raise ctypes.WinError(ctypes.get_last_error())
        return value

    function = _kernel32[name]
    function.restype = result
    function.argtypes = arguments
    function.errcheck = check
    return function


ConsoleHandler = ctypes.WINFUNCTYPE(BOOL, DWORD)

assign_to_job = _declare("AssignProcessToJobObject", BOOL, HANDLE, HANDLE)
create_event = _declare("CreateEventW", HANDLE, LPVOID, BOOL, BOOL, LPCWSTR)
open_event = _declare("OpenEventW", HANDLE, DWORD, BOOL, LPCWSTR)
set_console_handler = _declare("SetConsoleCtrlHandler", BOOL, ConsoleHandler, BOOL)
set_event = _declare("SetEvent", BOOL, HANDLE)
terminate_job = _declare("TerminateJobObject", BOOL, HANDLE, UINT)
_create_job = _declare("CreateJobObjectW", HANDLE, LPVOID, LPCWSTR)
_set_job_limits = _declare("SetInformationJobObject", BOOL, HANDLE, ctypes.c_int, LPVOID, DWORD)

_EXTENDED_LIMITS = 9
_BREAKAWAY_OK = 0x800
_KILL_ON_CLOSE = 0x2000


class _BasicLimits(ctypes.Structure):
    _fields_ = (
        ("times", ctypes.c_int64 * 2),
        ("flags", DWORD),
        ("working_set", ctypes.c_size_t * 2),
        ("processes", DWORD),
        ("affinity", ctypes.c_size_t),
        ("classes", DWORD * 2),
    )


class _ExtendedLimits(ctypes.Structure):
    _fields_ = (("basic", _BasicLimits), ("io", ctypes.c_uint64 * 6), ("memory", ctypes.c_size_t * 4))


def create_job(*, kills_on_close: bool) -> int:
    """Return the handle of a new job object. A program can leave it with ``CREATE_BREAKAWAY_FROM_JOB``."""
    job: int = _create_job(None, None)
    limits = _ExtendedLimits(_BasicLimits(flags=_BREAKAWAY_OK | (_KILL_ON_CLOSE if kills_on_close else 0)))
    _set_job_limits(job, _EXTENDED_LIMITS, ctypes.byref(limits), ctypes.sizeof(limits))
    return job
