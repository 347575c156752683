"""Wakeup channels between the threads of one process."""

from __future__ import annotations

import threading
from collections.abc import Sequence

from celeriac._core.system.sockets import Wakeup


class MemoryChannels:
    """The wakeup channels of a database in memory. A notification wakes every listener. Implements `Channels`."""

    def __init__(self) -> None:
        self.folder: str | None = None
        self._listeners: set[_Listener] = set()
        # Protects the set, and keeps a thread from writing to a descriptor that another one has just closed.
        self._lock = threading.RLock()

    def open(self) -> None:
        """Do nothing, because the channels need no preparation."""

    def close(self) -> None:
        """Do nothing, because each listener is closed by its user."""

    def listen(self, names: Sequence[str]) -> _Listener:
        """Return a listener for these channels."""
        listener = _Listener(self, frozenset(names))
        with self._lock:
            self._listeners.add(listener)
        return listener

    def remove(self, listener: _Listener) -> None:
        """Stop notifying a listener. Idempotent."""
        with self._lock:
            self._listeners.discard(listener)

    def notify(self, name: str) -> None:
        """Wake the listeners of a channel."""
        with self._lock:
            for listener in tuple(self._listeners):
                if name in listener.names:
                    listener.notify()

    notify_once = notify

    def is_abandoned(self, name: str) -> bool:
        """Return False, because a listener cannot die without this process."""
        return False

    def after_fork_in_child(self) -> None:
        """Close the listeners of the parent, regardless of locks held by its threads."""
        self._lock = threading.RLock()
        for listener in tuple(self._listeners):
            listener.after_fork_in_child()


class _Listener:
    """A listener that has a descriptor only if it is asked for one. Implements `WakeupListener`."""

    def __init__(self, channels: MemoryChannels, names: frozenset[str]) -> None:
        self.names = names
        self._channels = channels
        self._notified = threading.Event()
        self._descriptor: Wakeup | None = None

    def notify(self) -> None:
        self._notified.set()
        if self._descriptor is not None:
            self._descriptor.notify()

    def fileno(self) -> int:
        if self._descriptor is None:
            self._descriptor = Wakeup()
            if self._notified.is_set():
                self._descriptor.notify()
        return self._descriptor.fileno()

    def wait(self, wait_s: float) -> bool:
        return self._notified.wait(wait_s) and self.drain()

    def drain(self) -> bool:
        was_readable = self._descriptor is not None and self._descriptor.drain()
        was_notified = self._notified.is_set()
        self._notified.clear()
        return was_notified or was_readable

    def close(self) -> None:
        self._channels.remove(self)
        if self._descriptor is not None:
            self._descriptor.close()

    def after_fork_in_child(self) -> None:
        self._notified = threading.Event()
        self.close()
