"""The markers by which a broker is recognized on every node and under every host name."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

from celeriac._core.model.ports.transfer import StoredKey, Transfer


class Markers(ABC):
    """The result of `Broker.markers`: a set of short tokens that last as long as the broker's queues. Thread-safe.

    Raises:
        BrokerUnavailable: From each method, if the broker cannot be reached.
        BrokerRejected: From each, if the server refuses. It may also be BrokerMisconfigured, for a missing right.
    """

    scope = ""
    """An ending of `Broker.default_identity` that is equal in all processes, such as a virtual host. May be empty."""

    @abstractmethod
    def has(self, token: str) -> bool:
        """Return whether the broker has a marker."""

    @abstractmethod
    def add(self, token: str) -> None:
        """Add a marker. Afterwards, `has` also sees all that other processes have added before. Idempotent."""

    def remove(self, token: str) -> None:
        """Remove a marker. Idempotent. By default it stays, so a changed result backend is refused more often."""
        del token


def marker_key(token: str) -> str:
    """Return the key of one of the `KeyMarkers`."""
    return f"identity:{token}"


class KeyMarkers(Markers):
    """The markers of a broker that can store keys."""

    def __init__(self, keys: Transfer) -> None:
        self._keys = keys

    def has(self, token: str) -> bool:
        """Return whether the marker's key has a value."""
        (value,) = self._keys.read_keys([marker_key(token)])
        return bool(value)

    def add(self, token: str) -> None:
        """Write the marker's key."""
        self._keys.write_keys([StoredKey(marker_key(token), b"1", ttl_s=None)])

    def remove(self, token: str) -> None:
        """Empty the marker's key and let it expire, because a `Transfer` cannot delete one."""
        self._keys.write_keys([StoredKey(marker_key(token), b"", ttl_s=1.0)])


class ForeignState(NamedTuple):
    """Revocations, pauses or failures that a broker's state store keeps under another identity."""

    identity: str
    key_prefix: str
    contents: tuple[str, ...]
    """Which of "failures", "pauses" and "revocations" there are."""


class ScopeCheck(NamedTuple):
    """The result of `AtomicKvStore.check_scope`."""

    warnings: Sequence[str] = ()
    """Each names the setting that ends it."""
    relies_on_marker: bool = False
    """Whether the broker would not be recognized at a new address if it lost its marker."""
    refusal: str = ""
    """The one of `warnings` for which a worker does not start, if there is one."""
    start_key: str = ""
    """The key of the state store that a starting worker has to write, if any. With it, there is no `refusal`."""
