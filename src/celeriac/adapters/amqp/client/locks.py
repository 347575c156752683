"""The locks that decide which thread reads from a shared connection and which writes to it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from celeriac.adapters.amqp.client.channel import PendingReply
from celeriac.adapters.amqp.client.errors import AmqpError, connection_error
from celeriac.adapters.base.locks import ConnectionLock

T = TypeVar("T")


class ReadCoordinator:
    """The choice of the reading thread among the threads that wait on a connection.

    Only one thread at a time may read the socket. A waiting thread takes the lead if no other has it, and reads the
    replies of all threads. The other waiting threads are *followers*, and sleep. When its own reply has arrived, the
    reading thread wakes a follower to take over.

    Args:
        read: Reads and dispatches input, given the longest time to wait in seconds. Only the reading thread calls it,
            and receives its exceptions.
        writing: The connection's write lock.
    """

    def __init__(self, read: Callable[[float], None], writing: ConnectionLock) -> None:
        self._read = read
        self._writing = writing
        # Held only briefly. Reentrant, because a signal handler may enter on the same thread.
        self.mutex = threading.RLock()
        self.thread_id = 0
        """The id of the reading thread, or 0."""
        self._followers: list[PendingReply] = []
        """The awaited reply of each sleeping thread that is willing to take the lead."""
        self._watchers: list[PendingReply] = []
        """One entry for each thread in `watch`, which waits for any event instead of a particular reply."""

    def try_lead(self, call: Callable[..., T], *args: Any) -> T | None:
        """Return ``call(*args)`` as the reading thread, or None if this thread cannot become that now.

        This is not a context manager, because a KeyboardInterrupt can be raised at the start of any function. One
        function has to both take and give up the role, or the role could stay taken (see `ConnectionLock`).
        """
        me = threading.get_ident()
        # This thread may already be reading or writing, as when a signal handler has interrupted it. A writer must not
        # read, because a read may have to tear down the connection, which needs the write lock.
        if me in (self.thread_id, self._writing.owner):
            return None

        try:
            with self.mutex:
                if self.thread_id:
                    return None
                self.thread_id = me
            return call(*args)
        finally:
            if self.thread_id == me:
                with self.mutex:
                    self.thread_id = 0
                    self._wake_follower(None)

    def wait(self, awaited: PendingReply, deadline: float, peer: str, leads: bool = True) -> bool:
        """Wait for `awaited` until the monotonic `deadline` and return whether it is done.

        With `leads`, this thread reads for all whenever no other does. Raises StoreUnavailable, and any error from
        `read`.
        """
        if self.thread_id == threading.get_ident():
            raise connection_error(
                f"this thread is already waiting for {peer} (in a signal handler?); try again", maybe_done=True
            )
        while not awaited.done:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                break
            if not (leads and self.try_lead(self._lead, awaited, deadline)):
                self._follow(awaited, left_s, leads)
        return awaited.done

    def _lead(self, awaited: PendingReply, deadline: float) -> bool:
        """Read until `awaited` is done or `deadline`. Returns True, to differ from the None of a failed `try_lead`."""
        while not awaited.done and (left_s := deadline - time.monotonic()) > 0:
            self._read(left_s)
        return True

    def watch(self, deadline: float, peer: str, leads: bool = True) -> PendingReply:
        """Wait for the next `notify_watchers`. The result is done, with any error, if that came before `deadline`."""
        notification = PendingReply()
        with self.mutex:
            self._watchers.append(notification)
        try:
            self.wait(notification, deadline, peer, leads)
        finally:
            with self.mutex, suppress(ValueError):
                self._watchers.remove(notification)
        return notification

    def notify_watchers(self, error: AmqpError | None) -> None:
        """Wake all threads in `watch`, passing them `error`."""
        if self._watchers:
            with self.mutex:
                watchers = self._watchers
                self._watchers = []
            for each in watchers:
                each.resolve(error=error)

    def _follow(self, awaited: PendingReply, wait_s: float, leads: bool) -> None:
        """Sleep until `awaited` is done or, with `leads`, until this thread may read."""
        # The lock serves as a one-time signal: it starts out locked, so the second `acquire` sleeps until `wake`.
        gate = threading.Lock()
        gate.acquire()

        def wake() -> None:
            # Several threads may wake it.
            with suppress(RuntimeError):
                gate.release()

        with self.mutex:
            awaited.wake = wake
            if awaited.done or (leads and not self.thread_id):
                return
            if leads:
                self._followers.append(awaited)

        try:
            gate.acquire(timeout=wait_s)
        finally:
            with self.mutex:
                if awaited in self._followers:
                    self._followers.remove(awaited)
                if not self.thread_id:
                    # This thread may have been woken to read but will not, so pass the wakeup on.
                    self._wake_follower(awaited)

    def _wake_follower(self, but: PendingReply | None) -> None:
        for each in self._followers:
            if each is not but and each.wake is not None:
                each.wake()
                return
