"""The markers by which a broker is recognized on every node and under every host name."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple

from celeriac._core.model.ports.transfer import StoredKey, Transfer


class Markers(ABC):
    """The result of `Broker.markers`: a set of short tokens that last as long as the broker's queues. Thread-safe.

    Raises:
        BrokerUnavailable: From `has` and `add`, if the broker cannot be reached.
        BrokerRejected: From both, if the server refuses. It may also be BrokerMisconfigured, for a missing right.
    """

    scope = ""
    """An ending of `Broker.default_identity` that is equal in all processes, such as a virtual host. May be empty."""
    key_prefix = "broker"
    """The first part of the keys under which a state store knows brokers of this kind."""

    @abstractmethod
    def has(self, token: str) -> bool:
        """Return whether the broker has a marker."""

    @abstractmethod
    def add(self, token: str) -> None:
        """Add a marker. Afterwards, `has` also sees all that other processes have added before. Idempotent."""

    def epoch(self) -> int:
        """Return a number that changes when the process may have reached another server. Does not connect."""
        return 0


class KeyMarkers(Markers):
    """The markers of a broker that can store keys."""

    def __init__(self, keys: Transfer) -> None:
        self._keys = keys

    def has(self, token: str) -> bool:
        """Return whether the marker's key exists."""
        (value,) = self._keys.read_keys([f"identity:{token}"])
        return value is not None

    def add(self, token: str) -> None:
        """Write the marker's key."""
        self._keys.write_keys([StoredKey(f"identity:{token}", b"1", ttl_s=None)])


class ForeignState(NamedTuple):
    """Revocations, pauses or failures that a broker's state store keeps under another identity."""

    identity: str
    key_prefix: str
    contents: tuple[str, ...]
    """Which of "failures", "pauses" and "revocations" there are."""
    is_orphaned: bool
    """True if no known URL leads to this identity. False if it may be that of another app's broker."""
