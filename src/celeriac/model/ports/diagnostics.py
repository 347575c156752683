"""Optional ports through which an adapter reports on its server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable


@runtime_checkable
class SupportsNotices(Protocol):
    """A broker or result store that reports on the configuration of its server. Optional."""

    def notices(self) -> Sequence[str]:
        """Return notices to log when a worker starts. Call this after `open`.

        Returns:
            One sentence per notice, naming the setting. Notices describe which data survives a server crash and which
                may be dropped.
        """
        ...


@runtime_checkable
class SupportsConsumerCount(Protocol):
    """A broker whose server knows how many consumers a queue has. Optional."""

    def count_consumers(self, queue: str) -> int:
        """Return the number of consumers, 0 for a queue that does not exist. Raises BrokerUnavailable."""
        ...


@runtime_checkable
class SupportsParkedHint(Protocol):
    """A broker whose sweeps detect parked messages, so that workers need not query for them. Optional."""

    def may_have_parked(self) -> bool:
        """Return False if nothing was parked at the last sweep.

        With hundreds of workers, that sweep may be half a minute old.
        """
        ...
