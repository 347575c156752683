"""A publish that an event loop can carry out without blocking. `Broker.prepare_publish` returns one.

Only the usual case needs no blocking: an open connection, a request that fits into its socket, and a reply that reports
success. For all else, such as connecting or recovering from a lost reply, the publish passes to a thread at whatever
point it has reached, and continues there in the code of `Broker.publish`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from enum import Enum, auto


class PublishState(Enum):
    """How far `PendingPublish.advance` has come."""

    STORED = auto()
    """The broker has accepted all messages, and nothing is left to do."""
    WAITING = auto()
    """The request is written, and its reply is not complete."""
    NEEDS_THREAD = auto()
    """The next step may block or raise, and is left to `PendingPublish.finish`."""


class PendingPublish(ABC):
    """One attempt to store messages, with the guarantees of `Broker.publish`.

    One thread at a time uses it. It ends when `advance` returns STORED, or with one call of `finish`. Until then, the
    caller prepares no other publish on the same broker.
    """

    @abstractmethod
    def advance(self) -> PublishState:
        """Write the request at the first call, and read what has arrived at later ones. Never blocks.

        It raises only if it is interrupted, after which `finish` still works.
        """

    @abstractmethod
    def fileno(self) -> int:
        """After WAITING, return the descriptor that becomes readable when there is a reason to call `advance` again."""

    @abstractmethod
    def finish(self) -> None:
        """Do all that is left, and return or raise as `Broker.publish` does. Blocks, for no longer than that method."""
