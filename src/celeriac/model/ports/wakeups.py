"""Optional broker ports with which a node waits for messages without a thread."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Protocol, runtime_checkable


@runtime_checkable
class SupportsWakeup(Protocol):
    """A broker that a node waits for by polling a file descriptor, without a thread. Optional.

    The operations of such a broker must be short and local, because they run on the node's own thread.
    """

    def listen(self, queues: Sequence[str]) -> int | None:
        """Request wakeups for messages that are published to these queues.

        Args:
            queues: The queues to watch. Empty stops listening.

        Returns:
            A file descriptor that becomes readable after a publish, or None if wakeups are unavailable and the caller
                must poll.
        """
        ...

    def drain_wakeups(self) -> bool:
        """Drain the wakeup descriptor. Call this before checking for messages.

        Returns:
            False if another listener consumed the wakeup first, so there is nothing to check.
        """
        ...

    def has_changed(self) -> bool:
        """Return whether the store has changed since the last call, cheaply and without claiming.

        This is the fallback for publishers that cannot send a wakeup.
        """
        ...

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return when the next delayed message of `queues` is due, in POSIX seconds, or None if there is none."""
        ...

    def wake_listener(self, queue: str) -> None:
        """Wake another listener of `queue`, because it has messages that this listener cannot take."""
        ...


@runtime_checkable
class SupportsNamedWakeups(Protocol):
    """A `SupportsWakeup` broker that knows which queues its wakeups were for, and when it needs a poll. Optional."""

    def woken_queues(self) -> Collection[str]:
        """Return the queues that have had a wakeup since they were last named in a claim. Never raises.

        A caller that has found all of its queues empty may claim from these alone, until `has_changed` returns True or
        a delayed message is due.
        """
        ...

    def idle_s(self) -> float:
        """Return for how many seconds after `has_changed` has returned False the caller need not ask again. Never raises.

        The caller asks sooner after a wakeup, a claim or a commit. Less than its usual interval has no effect.
        """
        ...


@runtime_checkable
class SupportsRearm(Protocol):
    """A `SupportsWakeup` broker that must renew its wait after each delivery. Optional."""

    def rearm(self) -> None:
        """Renew the wait if that is due. Never raises.

        A caller that calls this once must call it each time before it waits for the descriptor. For other callers, the
        broker makes the descriptor readable and renews the wait in `drain_wakeups`.
        """
        ...
