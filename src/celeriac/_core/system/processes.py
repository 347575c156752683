"""Starting, ending and observing processes.

The functions that differ between systems are taken from `_side`, which is the POSIX or the Windows module, and are
documented there. To *spawn* a process is to start it as a new interpreter, instead of forking it.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Callable
from functools import cache
from types import BuiltinFunctionType, FrameType
from typing import NoReturn

if sys.platform == "win32":
    from celeriac._core.system.windows import processes as _side
else:
    from celeriac._core.system.posix import processes as _side

CAN_FORK = hasattr(os, "fork")
"""Whether `fork` works, and a program can replace itself. Without it, a worker starts its processes with `spawn`."""
FORK_IS_SAFE = CAN_FORK and _side.LIBRARIES_SURVIVE_FORK
"""Whether a process may fork after it has imported the app. Apple's libraries crash or hang in such a copy."""

adopt_orphans = _side.adopt_orphans
adopts_orphans = _side.adopts_orphans
describe_error = _side.describe_error
descriptor_shortage = _side.descriptor_shortage
die_with_parent = _side.die_with_parent
exit_code = _side.exit_code
exit_status = _side.exit_status
fork = _side.fork
has_terminal = _side.has_terminal
is_root = _side.is_root
is_running = _side.is_running
kill_group = _side.kill_group
kill_group_with_writer = _side.kill_group_with_writer
listening_descriptors = _side.listening_descriptors
name_process = _side.name_process
parent_descriptor = _side.parent_descriptor
prefer_for_oom = _side.prefer_for_oom
raise_descriptor_limit = _side.raise_descriptor_limit
reap = _side.reap
reap_orphans = _side.reap_orphans
open_resident_bytes = _side.open_resident_bytes
resident_bytes = _side.resident_bytes
resource_usage = _side.resource_usage
send_signal = _side.send_signal
signal_thread = _side.signal_thread
spawn = _side.spawn
try_reap = _side.try_reap

# Exit codes from sysexits.h.
EXIT_UNAVAILABLE = 69
EXIT_SOFTWARE = 70
EXIT_OS_ERROR = 71

log = logging.getLogger("celeriac.worker")


def run_and_exit(body: Callable[[], int], *, is_spawned: bool = False) -> NoReturn:
    """Run `body` in a forked or spawned process, and exit with the code that it returns."""
    code = EXIT_SOFTWARE
    try:
        code = body()
    except SystemExit as exc:
        code = exit_code_of(exc)
    except BaseException as exc:  # noqa: BLE001 - logged, and the process ends
        log_fatal_error(exc)
    finally:
        exit_now(code, is_spawned=is_spawned)


def log_fatal_error(error: BaseException, *, with_traceback: bool = True) -> None:
    """Log that this process ends because of `error`."""
    text = "the process is exiting because of an error: %s"
    log.critical(
        text, describe_error(error), exc_info=error if with_traceback else None, extra={"action": "process_failed"}
    )


def exit_code_of(request: SystemExit) -> int:
    """Return the code with which the interpreter would exit."""
    return request.code if isinstance(request.code, int) else int(request.code is not None)


def ignore_signal(_signum: int, _frame: FrameType | None) -> None:
    """Do nothing. Unlike SIG_IGN, a handler is not inherited by the programs that user code starts."""


def exit_now(code: int, *, is_spawned: bool = False) -> NoReturn:
    """Flush the standard streams and end this process, without running its exit handlers.

    `is_spawned` says that `spawn` has started this process. On Windows, such a process reports the exit code 1 as
    another number, so that its parent can tell this exit from a kill.
    """
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        (_side.exit_spawned if is_spawned else os._exit)(code)


def exit_forked_task(raised: BaseException | None) -> NoReturn:
    """Exit a process that a task has forked, when that process leaves the task's body.

    It is a copy of the worker's child, and would otherwise go on to report the task's outcome a second time. `raised`
    is the exception with which it has left the body, if any, and decides the exit code.
    """
    code = 0
    if isinstance(raised, SystemExit):
        code = exit_code_of(raised)
    elif isinstance(raised, (MemoryError, KeyboardInterrupt)):
        code = 1
    exit_now(code)


@cache
def retain_heap() -> None:
    """Let the C allocator reuse the buffers of large messages, at the cost of up to 8 MB of unused memory.

    glibc returns free memory to the kernel once there is more of it than twice the largest block that was ever freed.
    The next large message then has to get that memory again, and the page faults cost more than encoding the message.
    Allocating and freeing one block of 4 MB raises that threshold. The block is never written to, so this is cheap. It
    has no effect on other allocators.
    """
    bytes(4 << 20)


def has_green_threads() -> bool:
    """Return whether the threads of this process are greenlets, because gevent's or eventlet's patch is in effect."""
    return not isinstance(threading.get_ident, BuiltinFunctionType)
