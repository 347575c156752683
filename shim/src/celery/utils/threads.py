"""Thread-local storage and background threads."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Generator
from contextlib import contextmanager
from threading import Event, Thread, get_ident
from threading import local as Local  # noqa: N812 - Celery's name
from typing import Any


class LocalStack(Local):
    """A stack of which each thread has its own."""

    def __init__(self) -> None:
        self.stack: list[Any] = []

    def push(self, value: Any) -> None:
        """Put a value on top."""
        self.stack.append(value)

    def pop(self) -> Any:
        """Remove and return the top value, or return None if there is none."""
        return self.stack.pop() if self.stack else None

    @property
    def top(self) -> Any:
        """The top value, or None."""
        return self.stack[-1] if self.stack else None

    def __len__(self) -> int:
        return len(self.stack)


def release_local(local: Local) -> None:
    """Remove what this thread has stored in a `Local` or `LocalStack`."""
    (local.stack if isinstance(local, LocalStack) else vars(local)).clear()


@contextmanager
def default_socket_timeout(timeout: float | None) -> Generator[None]:
    """Set the timeout, in seconds, of the sockets that any thread creates during the block."""
    before = socket.getdefaulttimeout()
    socket.setdefaulttimeout(timeout)
    try:
        yield
    finally:
        socket.setdefaulttimeout(before)


class bgThread(Thread):  # noqa: N801 - Celery's name
    """A daemon thread that calls `body` until it is stopped. As in Celery, an error in `body` ends the process."""

    def __init__(self, name: str | None = None, **_: Any) -> None:
        super().__init__(name=name or type(self).__name__, daemon=True)
        self.__stopping = Event()

    def body(self) -> None:
        """Do one round of the work. Subclasses override this."""
        raise NotImplementedError(f"{type(self).__name__} must override body()")

    def on_crash(self, msg: str, *fmt: Any, **_: Any) -> None:
        """Log the error that ends the process."""
        logging.getLogger("celery").critical("%s", msg.format(*fmt), exc_info=True)  # noqa: LOG014 - `run` handles it

    def run(self) -> None:
        """Call `body` repeatedly."""
        try:
            while not self.__stopping.is_set():
                self.body()
        except Exception as exc:  # noqa: BLE001 - user code
            try:
                self.on_crash("The thread {0!r} failed: {1!r}", self.name, exc)
            finally:
                os._exit(1)

    def stop(self) -> None:
        """Wait for the current round to end, and start no other."""
        self.__stopping.set()
        if self.is_alive():
            self.join()
