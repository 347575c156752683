"""The port through which a worker goes on during an outage of its broker's state store."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence


class OptionalState(ABC):
    """A state store that the app has not asked for: its result store, while ``state_backend`` is not set. Thread-safe."""

    @property
    @abstractmethod
    def is_down(self) -> bool:
        """Whether an outage is confirmed. `Broker.take` then works without the store, and what needs it fails at once."""

    @abstractmethod
    def tolerate_outages(self) -> None:
        """Let `is_down` become true from now on. Only a worker calls this. Idempotent."""

    @abstractmethod
    def confirm_outage(self) -> bool:
        """Find out, after a failed request, whether the store is down. It may take the store's timeout."""

    @abstractmethod
    def note_revoked(self, ids: Sequence[str]) -> None:
        """Remember task ids whose revocation was broadcast, for the time of an outage."""
