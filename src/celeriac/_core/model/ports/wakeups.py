"""The port with which a node waits for messages without a thread."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence


class Wakeups(ABC):
    """The part `Broker.wakeups`: a file descriptor that tells a node when to claim.

    With it, all operations of the broker must be short, because they run on the node's own thread.
    """

    keeps_timers = False
    """Whether the broker tells only one listener of each due time, which then has to claim or to call `offer_due`.

    It needs `knows_next_check`.
    """
    knows_next_check = False
    """Whether `next_due_at` and `idle_s` make no request and may be called at any time.

    The caller then asks them each time before it waits, instead of polling once more after each wakeup, claim and commit.
    """

    @abstractmethod
    def listen(self, queues: Sequence[str]) -> int | None:
        """Request wakeups for messages that are published to these queues.

        Args:
            queues: The queues to watch. Empty stops listening.

        Returns:
            A file descriptor that becomes readable after a publish, or None if wakeups are unavailable and the caller
                must poll.
        """

    @abstractmethod
    def drain_wakeups(self) -> bool:
        """Drain the wakeup descriptor. Call this before checking for messages.

        Returns:
            False if another listener consumed the wakeup first, so there is nothing to check.
        """

    @abstractmethod
    def has_changed(self) -> bool:
        """Return whether the store has changed since the last call, cheaply and without claiming.

        This is the fallback for publishers that cannot send a wakeup.
        """

    @abstractmethod
    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return when the next delayed message of `queues` is due, in POSIX seconds, or None if there is none."""

    @abstractmethod
    def wake_listener(self, queue: str) -> None:
        """Wake another listener of `queue`, because it has messages that this listener cannot take."""

    def offer_due(self, queues: Sequence[str]) -> None:
        """Leave the due messages of `queues` to other listeners, because the caller has no room. See `keeps_timers`."""

    def woken_queues(self) -> Collection[str] | None:
        """Return the queues that have had a wakeup since they were last named in a claim. Never raises.

        A caller that has found all of its queues empty may claim from these alone, until `has_changed` returns True or
        a delayed message is due. None means that this broker never knows which queues its wakeups were for.
        """
        return None

    def notifications_suffice(self) -> bool:
        """Return whether the listener claims or announces all that becomes ready, so no commit need claim. Never raises."""
        return False

    def idle_s(self) -> float:
        """Return for how many seconds after `has_changed` has returned False the caller need not ask again. Never raises.

        The caller asks sooner after a wakeup, a claim or a commit. With 0, it polls at its usual interval.
        See also `knows_next_check`.
        """
        return 0.0

    def rearm(self, *, has_demand: bool = True) -> None:
        """Renew the wait if that is due, on a broker that must do so after each delivery. Never raises.

        A caller that calls this once must call it each time before it waits for the descriptor. For other callers,
        the broker makes the descriptor readable and renews the wait in `drain_wakeups`.

        Args:
            has_demand: Whether the caller has room for a message. If not, the renewal stays due, because the caller
                would only have to hand back what the wait delivers.
        """
