"""Optional broker ports for the claims of workers that die or lose their lease."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from celeriac.model.message import Message, Receipt


@runtime_checkable
class SupportsSweep(Protocol):
    """A broker that needs periodic maintenance. Optional."""

    def sweep(self) -> int:
        """Requeue the claims of dead lease owners and remove expired data, in one small batch.

        Returns:
            The number of requeued messages. Only one process sweeps at a time, and the others return 0.
        """
        ...


@runtime_checkable
class SupportsRunTracking(Protocol):
    """A broker that cannot see which claimed messages are running and must be informed. Optional."""

    def report_running(self, keys: Sequence[int]) -> None:
        """Record which messages this lease owner is running. If the owner dies, each of them counts a crash.

        Args:
            keys: The receipt keys of all running messages. They replace the previous set.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """
        ...


@runtime_checkable
class SupportsLiveness(SupportsSweep, Protocol):
    """A broker that tracks each lease owner and so detects its death immediately. Optional."""

    def register_owner(self, slot_table_bytes: int) -> int | None:
        """Register this process as a lease owner whose death other processes can detect.

        Args:
            slot_table_bytes: The size in bytes of the slot table (see `celeriac.pools.slot_table`).

        Returns:
            A file descriptor of shared memory for the slot table that outlives the process, or None. The table starts
                at the broker's `slot_table_offset` attribute. The broker owns the descriptor and closes it.
        """
        ...

    def is_registered(self) -> bool:
        """Return whether other processes can still see that this lease owner is alive. True before `register_owner`.

        False means that its files were removed or replaced. Other processes then treat its claims as lost, so it must
        stop and register again.
        """
        ...

    def sweep(self) -> int:
        """Sweep as `SupportsSweep.sweep` does. Only messages that the slot table shows as running count a crash."""
        ...


@runtime_checkable
class SupportsRedeliveryGuard(Protocol):
    """A broker whose server redelivers a message without knowing what its last run has done. Optional.

    These methods keep a repeated run from going uncounted, and from sending its follow-ups twice.
    """

    def record_start(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """Record that deliveries are about to run, so that the death of this lease owner counts a crash for each.

        Never raises. If the server cannot record a delivery now, the task runs without this protection.

        Args:
            receipts: The deliveries that have `needs_start_record`.

        Returns:
            The receipts that are no longer held. Their tasks must not run.
        """
        ...

    def flush_acks(self) -> None:
        """Wait until the server has received every acknowledgement, or the connection is lost. Never raises."""
        ...

    def publish_follow_ups(self, follow_ups: Sequence[tuple[Receipt, list[Message]]]) -> None:
        """Publish the messages that follow from deliveries, marked so that those of a repeated run are recognised.

        Publishes nothing for a stale receipt. Raises as `Broker.publish`.

        Args:
            follow_ups: Each delivery with its messages. The call empties the lists. If it raises, they keep what has to
                be published again.
        """
        ...


@runtime_checkable
class SupportsFencing(Protocol):
    """A broker without `atomic_commit` that knows, without a round trip, which claims it has lost. Optional."""

    def stale_receipts(self, receipts: Sequence[Receipt]) -> Sequence[Receipt]:
        """Return those of `receipts` that are no longer held. The caller then writes nothing for them."""
        ...
