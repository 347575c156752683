"""A stable file descriptor for waiting on a connection whose socket changes or is read by other threads."""

from __future__ import annotations

import os
import select
from contextlib import suppress

from celeriac.stores.amqp_errors import connection_error


class ConnectionWakeup:
    """A descriptor that is readable while the watched socket is, or from `notify` until `clear`. Thread-safe."""

    def __init__(self) -> None:
        """Create the descriptor. Raises StoreUnavailable if epoll is missing or was patched out."""
        if not hasattr(select, "epoll"):
            raise connection_error(
                "cannot wait for the RabbitMQ connection: select.epoll is not available", maybe_done=False
            )
        self._read_fd, self._write_fd = os.pipe()
        os.set_blocking(self._read_fd, False)
        os.set_blocking(self._write_fd, False)
        self._epoll = select.epoll()
        self._epoll.register(self._read_fd, select.EPOLLIN)
        self._is_set = False

    def __del__(self) -> None:
        self.close()

    def fileno(self) -> int:
        """Return the descriptor to wait on."""
        return self._epoll.fileno()

    def watch(self, fd: int) -> None:
        """Start watching a socket."""
        with suppress(OSError, ValueError):
            self._epoll.register(fd, select.EPOLLIN)

    def unwatch(self, fd: int) -> None:
        """Stop watching a socket. Call this before closing it, because its number may be reused."""
        with suppress(OSError, ValueError):
            self._epoll.unregister(fd)

    def notify(self) -> None:
        """Make the descriptor readable."""
        if not self._is_set:
            self._is_set = True
            # A full pipe is already readable, and a closed one has no reader.
            with suppress(OSError):
                os.write(self._write_fd, b"!")

    def clear(self) -> None:
        """Reset the notification. Check for new events after this call, not before."""
        if self._is_set:
            with suppress(OSError):
                os.read(self._read_fd, 64)
            # Reset the flag last: a concurrent notify is then skipped, but the caller still sees its events.
            self._is_set = False

    def close(self) -> None:
        """Close the descriptors. Idempotent. In a forked child this leaves the parent's open."""
        epoll = getattr(self, "_epoll", None)
        if epoll is not None and not epoll.closed:
            epoll.close()
            os.close(self._read_fd)
            os.close(self._write_fd)
