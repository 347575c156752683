"""The ports through which a broker keeps revocations, failures and locks although it has no state store for them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

from celeriac._core.model.message import Settlement
from celeriac._core.model.stores.failures import FailureLimits


class RevocationLog(ABC):
    """Revocations that can be read only all at once. Thread-safe.

    A broker without ``facts.cancels`` cannot look up the id of each delivery. A running worker then learns of a
    revocation from its broadcast. The log is for those that have missed it: `Broker.take` reads the log before its
    first delivery and after each lost connection, and marks the deliveries as cancelled. It raises instead of
    delivering while the log is unavailable.
    """

    @abstractmethod
    def add(self, ids: Sequence[str], keep_s: float = 86400.0) -> None:
        """Store revocations. Call it before the broadcast, so that a worker that starts in between reads them.

        Args:
            ids: The revoked ids.
            keep_s: For how long a revocation stays after the last message of its call was delivered.

        Raises:
            BrokerUnavailable: The revocations may not be stored.
            BrokerRejected: The server has no room for the log, or the user lacks a right.
        """

    @abstractmethod
    def ids(self) -> Sequence[str]:
        """Return the revoked ids that this object has read or added, the newest last. Raises BrokerUnavailable."""


class FailureLetters(ABC):
    """Failures that are kept as dead letters, in a broker without `Broker.failures`."""

    limits = FailureLimits()
    """The limits of the worker's settings. The worker assigns them."""

    @abstractmethod
    def store(self, failures: Sequence[Settlement]) -> None:
        """Store a dead letter for each of these settlements, whose verdicts have `Bury.failed`.

        The caller acknowledges the messages afterwards. A failure must not keep a worker from its other tasks, so one
        that the server refuses, or that is beyond the limits, is only logged.

        Raises:
            BrokerUnavailable: The server cannot be reached.
        """


class ConnectionLocks(ABC):
    """Locks that a broker object holds until it closes or loses its connection. For one thread.

    The methods that ask the server raise BrokerUnavailable if no message could be sent either, and BrokerRejected if
    the server gives no locks, as for lack of a permission.
    """

    @abstractmethod
    def acquire(self, name: str) -> bool:
        """Take or keep a lock, and return False if another connection has it."""

    @abstractmethod
    def release(self, name: str) -> None:
        """Give up a lock. Does nothing if this connection does not have it."""

    @abstractmethod
    def holder_id(self) -> str:
        """Return an id of the present connection for `is_connected`."""

    @abstractmethod
    def is_connected(self, holder_id: str) -> bool:
        """Return whether the server still has a connection, and so keeps its locks."""

    @abstractmethod
    def release_delay_s(self) -> float:
        """Return for how many seconds, at most, the server keeps the locks of a silent client. It may be infinity."""
