"""The connection between a node and a child in one process, through which a short task wakes no other thread.

A solo worker can run both in one process: the child is the main thread, and the node has a thread of its own. The
node's loop is an iterator there, and each iteration waits in `InlineSelector.select` and then handles what has
happened. Either thread can run an iteration, but only one at a time.

While the child has no job, its thread runs the iterations. If the child stays busy with a task, the node's own thread
runs them, so time limits and remote commands work as long as the task releases the GIL.
"""

from __future__ import annotations

import contextvars
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from celeriac._core.system.channels import socket_pair
from celeriac._core.system.processes import EXIT_SOFTWARE, exit_now, log_fatal_error

_BUSY_S = 0.025
"""The node's thread takes over when the child has been busy for this long. It looks as often."""
_REST_S = 1.0
"""After this long without a job, the node's thread stops looking, and the next job wakes it."""


class _MemorySocket(socket.socket):
    """One end of a socket pair whose data stays in memory. Only its closing passes through the kernel."""

    peer: _MemorySocket

    def __init__(self, sock: socket.socket, on_readable: Callable[[], None]) -> None:
        super().__init__(fileno=sock.detach())
        self.setblocking(False)
        self.on_readable = on_readable
        self.unread: deque[bytes] = deque()

    def send(self, data: Any, _flags: int = 0, /) -> int:
        if self.peer.fileno() < 0:
            raise BrokenPipeError
        self.peer.unread.append(bytes(data))
        self.peer.on_readable()
        return len(data)

    def sendall(self, data: Any, _flags: int = 0, /) -> None:
        self.send(data)

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        chunks = [self.unread.popleft() for _ in range(len(self.unread))]
        return b"".join(chunks) or super().recv(size, flags)

    def shutdown(self, how: int, /) -> None:
        super().shutdown(how)
        self.on_readable()


class InlineSelector(selectors.DefaultSelector):
    """The node's selector, with the two ends of the child's data socket.

    Args:
        wake: Makes one of the registered descriptors readable.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        super().__init__()
        node_sock, child_sock = socket_pair()
        self.node_end = _MemorySocket(node_sock, self._end_select)
        self.child_end = _MemorySocket(child_sock, self._on_child_readable)
        self.node_end.peer = self.child_end
        self.child_end.peer = self.node_end

        self._wake = wake
        self._iterations: Iterator[bool] = iter(())
        self._loop_lock = threading.Lock()
        self._loop_lock.acquire()  # no thread may run the loop until `drive` has set `_iterations` and released this
        self._variables = contextvars.Context()
        """Keeps the context variables that tasks set away from the node."""

        self._child_key: selectors.SelectorKey | None = None
        """The registration of `node_end`, with which `select` reports that the child has sent data."""
        self._has_skipped = False
        """Whether the last `select` returned the child's data without looking at the other descriptors."""
        self._is_running = True
        """Whether the node's loop has further iterations."""
        self._is_selecting = False
        """Whether a thread may be blocked in `select`, and so has to be woken for data in memory."""
        self._is_child_readable = False
        self.is_child_waiting = False
        self._busy_since = 0.0
        """The monotonic time at which the child last stopped waiting for jobs."""
        self._has_recent_job = threading.Event()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait for the registered descriptors, and for what the child sends."""
        may_skip = self.is_child_waiting and not self._has_skipped
        if may_skip and self._child_key is not None and self.node_end.unread:
            # A caller may be waiting for the outcome that the child has sent, so it is returned without a system call.
            # The next iteration must not skip that call too, or the other descriptors might never be read.
            self._has_skipped = True
            return [(self._child_key, selectors.EVENT_READ)]

        self._has_skipped = False
        # This is set before `unread` is checked. If another thread sends data after the check, it then wakes this one.
        self._is_selecting = True
        is_due = self.node_end.unread or (self.is_child_waiting and self._is_child_readable)
        wait_s = 0 if is_due else timeout
        ready = super().select(wait_s)
        self._is_selecting = False

        if self.node_end.unread:
            with suppress(KeyError, ValueError):  # the node has not adopted the child yet, or has abandoned it
                self._child_key = self.get_key(self.node_end)
                ready.insert(0, (self._child_key, selectors.EVENT_READ))
        return ready

    def drive(self, iterations: Iterator[bool]) -> None:
        """On the node's thread, run the iterations that the child does not, until there are no more.

        Whichever thread holds `_loop_lock` runs the node's loop. The node's thread looks every `_BUSY_S` whether the
        child has been busy for that long, and then runs the loop until the child waits again. After `_REST_S` without
        a new job, it sleeps on `_has_recent_job` instead.
        """
        self._iterations = iterations
        self._loop_lock.release()
        while self._is_running:
            elapsed_s = time.monotonic() - self._busy_since
            is_job_slow = elapsed_s > _BUSY_S and not self.is_child_waiting
            if is_job_slow and self._loop_lock.acquire(blocking=False):
                self._run_iterations(until=lambda: self.is_child_waiting)
            elif elapsed_s > _REST_S and self._has_recent_job.is_set():
                self._has_recent_job.clear()  # and look again, because a job may have just begun
            elif self._has_recent_job.wait(_REST_S):
                time.sleep(_BUSY_S)

    def wait_for_jobs(self, _timeout_ms: int | None) -> None:
        """On the child's thread, run iterations until its end of the socket is readable."""
        self.is_child_waiting = True
        if not self._loop_lock.acquire(blocking=False):
            # The node's thread has the lock, and releases it after its current iteration. The wait needs no timeout,
            # because the thread that renews leases ends the process if an iteration is stuck.
            self._wake()
            self._loop_lock.acquire()
        self._run_iterations(until=lambda: self._is_child_readable)
        self._is_child_readable = False
        self._busy_since = time.monotonic()
        self.is_child_waiting = False
        if not self._has_recent_job.is_set():
            self._has_recent_job.set()

    def _run_iterations(self, until: Callable[[], bool]) -> None:
        """Run iterations until `until` returns True, and then release `_loop_lock`, which the caller has acquired."""
        try:
            while self._is_running and not until():
                self._is_running = self._variables.run(next, self._iterations, False)
        except BaseException as exc:  # noqa: BLE001 - neither thread can continue a node that has failed
            log_fatal_error(exc)
            exit_now(EXIT_SOFTWARE)
        self._loop_lock.release()

    def _on_child_readable(self) -> None:
        self._is_child_readable = True
        self._end_select()

    def _end_select(self) -> None:
        if self._is_selecting:
            self._is_selecting = False
            self._wake()
