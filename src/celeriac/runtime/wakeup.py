"""A pipe with which one thread wakes another that is polling file descriptors."""

from __future__ import annotations

import errno
import os

_READ_BYTES = 4096
_EXPECTED = frozenset({errno.EAGAIN, errno.EBADF, errno.EPIPE})
"""The pipe is full, empty or closed. Any other `OSError`, such as a `TimeoutError` from a signal handler, propagates."""


class Wakeup:
    """A descriptor that is readable from `notify` until `drain`. No method blocks or takes a lock."""

    __slots__ = ("_read_fd", "_write_fd")

    def __init__(self) -> None:
        self._read_fd, self._write_fd = os.pipe()  # macOS has no pipe2
        os.set_blocking(self._read_fd, False)
        os.set_blocking(self._write_fd, False)

    def fileno(self) -> int:
        """Return the descriptor to poll, or -1 after `close`."""
        return self._read_fd

    def notify(self) -> None:
        """Make the descriptor readable. Callable from any thread or signal handler; does nothing after `close`."""
        try:
            os.writev(self._write_fd, (b"!",))  # eventlet replaces os.write and os.read with calls that wait
        except OSError as exc:
            if exc.errno not in _EXPECTED:
                raise

    def drain(self) -> bool:
        """Consume up to 4,096 pending notifications and return whether there were any."""
        try:
            return bool(os.readv(self._read_fd, (bytearray(_READ_BYTES),)))
        except OSError as exc:
            if exc.errno not in _EXPECTED:
                raise
            return False

    def close(self) -> None:
        """Close both ends. Idempotent. In a forked child this leaves the parent's ends open."""
        # Forget the numbers first, so that a later `notify` cannot write to a file that has reused them.
        read_fd, write_fd, self._read_fd, self._write_fd = self._read_fd, self._write_fd, -1, -1
        if read_fd >= 0:
            os.close(read_fd)
            os.close(write_fd)
