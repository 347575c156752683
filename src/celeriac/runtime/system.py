"""The facilities that only Linux has, each with a fallback for other POSIX systems.

| Linux | Elsewhere |
|---|---|
| epoll | a thread that waits in `poll` |
| memfd | a temporary file without a name |
| a signal at the parent's death | a thread that watches the parent's process id |
| locks of an open file description on a range | one `flock` file for each unit of the range |
| the byte counters of a TCP socket | none, so a long transfer looks like silence |
| /proc | `getrusage` for memory, and no check for what only /proc can tell |
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import struct
import sys
import threading
import time
from contextlib import suppress
from functools import cache
from types import BuiltinFunctionType
from typing import Any, Protocol

from celeriac.runtime.wakeup import Wakeup

_IS_LINUX = os.uname().sysname == "Linux"

# Values from the kernel's ABI. Python lacks some of the names when it was built against old C headers.
_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_PR_GET_CHILD_SUBREAPER = 37
_F_SETSIG = 10
_F_OFD_GETLK = 36
_F_OFD_SETLK = 37
_FLOCK = struct.Struct("hhqqi4x")
_IPPROTO_TCP = 6
_TCP_INFO = 11
_TCP_INFO_BYTES = struct.Struct("120xQQ")  # tcpi_bytes_acked, tcpi_bytes_received

READABLE = 1
"""The event mask for `Poller.register`."""
READABLE_EXCLUSIVE = READABLE | 1 << 28
"""Like `READABLE`, but Linux wakes only one of the processes that wait."""

_TGKILL = {"x86_64": 234, "aarch64": 131}
_OOM_SCORE_CHILD = 300
_SHARED_MEMORY = "/dev/shm"  # noqa: S108 - only for files without a name
_PARENT_POLL_S = 0.2


def read_proc(name: str) -> str | None:
    """Return the text of a file below /proc, or None if it is unavailable."""
    if _IS_LINUX:
        with suppress(OSError), open(f"/proc/{name}", encoding="utf-8", errors="surrogateescape") as file:  # noqa: PTH123 - pathlib is slow to import
            return file.read()
    return None


# Processes.


@cache
def retain_heap() -> None:
    """Let the C allocator reuse the buffers of large messages, at the cost of up to 8 MB of unused memory.

    glibc returns freed memory to the kernel above twice the size of the largest block that was ever freed. Page faults
    would then cost more than encoding the message. The block here is never touched, and other allocators ignore it.
    """
    bytes(4 << 20)


@cache
def _libc() -> Any:
    import ctypes

    return ctypes.CDLL(None, use_errno=True)


def is_running(pid: int) -> bool:
    """Return whether a process exists. Without /proc, one that has ended counts until its parent has reaped it."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # it belongs to another user
    stat = read_proc(f"{pid}/stat")
    if not stat:
        return True
    fields = stat.rpartition(")")[2].split()
    # The state is that of the first thread, which is a zombie for a moment while another thread calls exec.
    return (fields[0], fields[17]) != ("Z", "1")


def signal_thread(pid: int, native_id: int, signum: int) -> bool:
    """Send a signal to one thread of another process, if that handles it. Return False where this is not possible."""
    caught = (read_proc(f"{pid}/status") or "").partition("\nSigCgt:")[2].split()
    if not (caught and int(caught[0], 16) >> (signum - 1) & 1):
        return False
    number = _TGKILL.get(os.uname().machine) if sys.maxsize > 1 << 32 else None  # musl has no function for it
    return number is not None and not _libc().syscall(number, pid, native_id, int(signum))


def die_with_parent(parent_pid: int) -> None:
    """Have this process killed when its parent dies. Exit now if the parent is already dead."""
    if _IS_LINUX:
        _libc().prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    else:
        threading.Thread(target=_watch_parent, args=(parent_pid,), name="parent", daemon=True).start()
    if os.getppid() != parent_pid:
        os._exit(1)


def _watch_parent(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(_PARENT_POLL_S)
    os.kill(0 if os.getpgrp() == os.getpid() else os.getpid(), signal.SIGKILL)


def kill_group_with_writer(pipe_fd: int) -> None:
    """Have the kernel kill the process group that this process leads when nobody can write to a pipe any more.

    Nothing may be written to the pipe. On other systems this does nothing, and `die_with_parent` kills the group.
    """
    if _IS_LINUX:
        with suppress(OSError):  # without /proc, only this process dies with its parent
            # The owner belongs to the open file description, so each process needs its own.
            own = os.open(f"/proc/self/fd/{pipe_fd}", os.O_RDONLY | os.O_NONBLOCK)
            os.set_inheritable(own, True)
            fcntl.fcntl(own, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(own, _F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(own, fcntl.F_SETFL, os.O_NONBLOCK | os.O_ASYNC)


def adopt_orphans() -> None:
    """Make orphaned descendants children of this process, which must reap them. Does nothing on other systems."""
    if _IS_LINUX:
        _libc().prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def adopts_orphans() -> bool:
    """Return whether orphaned processes become children of this one: it is process 1, or a subreaper."""
    if not _IS_LINUX:
        return os.getpid() == 1
    import ctypes

    is_subreaper = ctypes.c_int()
    _libc().prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(is_subreaper), 0, 0, 0)
    return os.getpid() == 1 or bool(is_subreaper.value)


def name_process(name: str) -> None:
    """Set the name shown in process listings, truncated to 15 bytes. Does nothing on other systems."""
    if _IS_LINUX:
        _libc().prctl(_PR_SET_NAME, name.encode()[:15], 0, 0, 0)


def listening_descriptors() -> list[int]:
    """Return the descriptors of this process's listening sockets. Only Linux knows them."""
    import _socket  # green pools replace the class in `socket`

    found = []
    for fd in map(int, os.listdir("/proc/self/fd") if read_proc("self/stat") else ()):
        with suppress(OSError):  # it is not a socket
            # With this type, a default timeout does not change the descriptor's blocking mode.
            sock = _socket.socket(type=_socket.SOCK_NONBLOCK, fileno=fd)
            try:
                if sock.getsockopt(_socket.SOL_SOCKET, _socket.SO_ACCEPTCONN):
                    found.append(fd)
            finally:
                sock.detach()
    return found


def prefer_for_oom() -> None:
    """Make this process the OOM killer's first choice among the worker's processes."""
    if _IS_LINUX:
        with suppress(OSError), open("/proc/self/oom_score_adj", "w", encoding="ascii") as file:  # noqa: PTH123 - as above
            file.write(str(_OOM_SCORE_CHILD))


def thread_count() -> int:
    """Return the number of threads in this process. Only Linux also counts those that Python does not know."""
    stat = read_proc("self/stat")
    return int(stat.rpartition(")")[2].split()[17]) if stat else threading.active_count()


def resident_bytes() -> int:
    """Return the resident set size in bytes, or its peak if the system does not report the current value."""
    import resource

    sizes = read_proc("self/statm")
    if sizes:
        return int(sizes.split()[1]) * resource.getpagesize()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


# Files.


def anonymous_file(name: str) -> int:
    """Return the descriptor of an empty file that has no path, for memory shared between processes."""
    if hasattr(os, "memfd_create"):  # also missing from builds against an old C library, such as conda-forge's
        return os.memfd_create(name)
    import tempfile

    folder = _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else None
    with tempfile.TemporaryFile(prefix=name, dir=folder) as file:
        return os.dup(file.fileno())


def lock_range(fd: int, path: str, units: range, unit_bytes: int) -> list[int] | None:
    """Lock a range of a file until its descriptors are closed, whatever other descriptors this process closes.

    Args:
        fd: A descriptor of the file, open for writing.
        path: The file's path.
        units: The range, in units of `unit_bytes`.
        unit_bytes: The size of a unit.

    Returns:
        Further descriptors to close together with `fd`, or None if a part of the range is already locked.
    """
    held: list[int] = []
    try:
        if _IS_LINUX:
            fcntl.fcntl(fd, _F_OFD_SETLK, _range_lock(units, unit_bytes))
        else:
            for unit in units:
                held.append(os.open(f"{path}.{unit}", os.O_RDWR | os.O_CREAT, 0o666))
                fcntl.flock(held[-1], fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as exc:
        for descriptor in held:
            os.close(descriptor)
        if isinstance(exc, BlockingIOError) or (_IS_LINUX and isinstance(exc, PermissionError)):
            return None
        raise
    return held


def is_range_locked(fd: int, path: str, units: range, unit_bytes: int) -> bool:
    """Return whether `lock_range` has locked this range through another descriptor."""
    if _IS_LINUX:
        kind: int = _FLOCK.unpack(fcntl.fcntl(fd, _F_OFD_GETLK, _range_lock(units, unit_bytes)))[0]
        return kind != fcntl.F_UNLCK
    probe = os.open(f"{path}.{units.start}", os.O_RDWR | os.O_CREAT, 0o666)
    try:
        fcntl.flock(probe, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(probe)
    return False


def _range_lock(units: range, unit_bytes: int) -> bytes:
    return _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, units.start * unit_bytes, len(units) * unit_bytes, 0)


# Waiting for descriptors.


def transferred_bytes(sock: Any) -> int:
    """Return the bytes that a TCP socket has delivered and received, or 0 if the system does not count them."""
    if _IS_LINUX:
        with suppress(OSError, struct.error):
            return sum(_TCP_INFO_BYTES.unpack(sock.getsockopt(_IPPROTO_TCP, _TCP_INFO, _TCP_INFO_BYTES.size)))
    return 0


class Poller(Protocol):
    """A set of descriptors that has a descriptor of its own, as `select.epoll` has. Closed descriptors leave it."""

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        ...

    def fileno(self) -> int:
        """Return a descriptor that is readable while one of the set is, and possibly a moment longer."""
        ...

    def register(self, fd: int, eventmask: int, /) -> None:
        """Add a descriptor. `eventmask` is `READABLE` or `READABLE_EXCLUSIVE`."""
        ...

    def unregister(self, fd: int, /) -> None:
        """Remove a descriptor."""
        ...

    def poll(self, timeout: float, maxevents: int = ..., /) -> list[tuple[int, int]]:
        """Wait up to `timeout` seconds, and return ``(descriptor, events)`` for the readable descriptors."""
        ...

    def close(self) -> None:
        """Release the set. Idempotent."""
        ...


def new_poller() -> Poller:
    """Return an empty `Poller`."""
    return select.epoll() if hasattr(select, "epoll") else _ThreadPoller()


def wait_readable(fds: list[int], timeout_s: float) -> list[int]:
    """Wait for descriptors, and return those that are readable or closed."""
    if not hasattr(select, "poll"):  # eventlet removes it
        try:
            return select.select(fds, [], [], timeout_s)[0]
        except OSError:
            return [fd for fd in fds if _identity(fd) is None]
    waiter = select.poll()
    for fd in fds:
        waiter.register(fd, select.POLLIN)
    return [fd for fd, _ in waiter.poll(timeout_s * 1000)]


def _identity(fd: int) -> tuple[int, int] | None:
    try:
        stat = os.fstat(fd)
    except OSError:
        return None
    return stat.st_dev, stat.st_ino


class _ThreadPoller:
    """A `Poller` for systems without epoll. Once `fileno` was called, a thread keeps that descriptor up to date."""

    _IDLE_S = 1.0
    _RECHECK_FIRST_S = 0.0002
    _RECHECK_MAX_S = 0.01

    def __init__(self) -> None:
        self.closed = False
        self._members: dict[int, tuple[int, int] | None] = {}
        """The identity of each member's file, which tells whether its number has been reused."""
        self._ready = Wakeup()
        self._changed = Wakeup()
        self._is_watching = False

    def fileno(self) -> int:
        if not self._is_watching:
            self._is_watching = True
            threading.Thread(target=self._watch, name="poller", daemon=True).start()
        return self._ready.fileno()

    def register(self, fd: int, _eventmask: int, /) -> None:
        self._members[fd] = _identity(fd)
        self._changed.notify()

    def unregister(self, fd: int, /) -> None:
        self._members.pop(fd, None)
        self._changed.notify()

    def poll(self, timeout: float, _maxevents: int = -1, /) -> list[tuple[int, int]]:
        if self.closed:
            raise ValueError("the poller is closed")
        return [(fd, READABLE) for fd in self._wait(timeout, [])]

    def close(self) -> None:
        self.closed = True
        self._changed.notify()
        self._changed.close()
        self._ready.close()

    def _wait(self, timeout_s: float, others: list[int]) -> list[int]:
        members = self._members.copy()
        found: list[int] = []
        for fd in wait_readable([*members, *others], timeout_s):
            if fd in members and _identity(fd) == members[fd]:
                found.append(fd)
            elif fd in members and self._members.get(fd) == members[fd]:
                self._members.pop(fd, None)  # it was closed
        return found

    def _watch(self) -> None:
        while (changed := self._changed.fileno()) >= 0:
            self._changed.drain()
            if not self._wait(self._IDLE_S, [changed]):
                continue
            self._ready.notify()
            # No system call waits until a descriptor has been read.
            pause_s = self._RECHECK_FIRST_S
            while not self.closed and self._wait(0.0, []):
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, self._RECHECK_MAX_S)
            self._ready.drain()


def has_green_threads() -> bool:
    """Return whether the threads of this process are greenlets, because gevent's or eventlet's patch is in effect."""
    return not isinstance(threading.get_ident, BuiltinFunctionType)
