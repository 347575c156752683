"""The port for queue administration.

Besides its ready, delayed and claimed messages, a broker keeps three kinds that it does not deliver until they are
revived: dead letters, parked messages, and the messages of failures.

``facts`` stands for the `BrokerFacts` of the broker that has this part.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import ClassVar

from celeriac._core.model.marks.cancel_scope import revocable_ids
from celeriac._core.model.message import CountLimits, DeadLetter, Depth, MessageState, PeekedMessage

CLAIMED_MAX = 10_000
"""The most claimed messages that are read in search of a task."""


class BrokerAdmin(ABC):
    """The part `Broker.admin`: queue administration, used by tools."""

    finds_delayed: ClassVar[bool] = False
    """Whether a broker without ``facts.admin_sees_all`` can tell by their ids which tasks are delayed."""
    bounds_counts: ClassVar[bool] = False
    """Whether `depth_up_to` costs less than `depth`."""

    def expect_queues(self, names: Callable[[], Iterable[str]]) -> None:
        """Tell a broker that cannot list its queues' names which may exist. It calls `names` when it needs them all."""

    @abstractmethod
    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Count the messages in queues.

        Args:
            queues: The queues to count. Empty means all known queues.

        Returns:
            One entry per queue, sorted by name.
        """

    def depth_up_to(self, queues: Sequence[str], limits: CountLimits) -> Sequence[Depth]:
        """Count as `depth` does, at a cost that `limits` bound. A store that counts cheaply may go beyond them.

        If `limits` ask only for ready messages, one of `queues` that has none may be left out. If they ask for nothing,
        or only for claimed messages, so may a queue that only other programs have used and that has no claimed message.
        """
        return self.depth(queues)

    @abstractmethod
    def peek(self, queue: str, limit: int, state: MessageState | None = None) -> Sequence[PeekedMessage]:
        """List the next messages of a queue without claiming them.

        Args:
            queue: The queue to read.
            limit: The maximum number of messages.
            state: If given, list only messages in this state.

        Returns:
            The messages in delivery order: ready, then delayed by due time, then claimed.
        """

    def peek_reorders(self, queue: str) -> bool:
        """Return whether `peek` moves the ready messages that it lists to the end of this queue."""
        return False

    def peek_received(self, queue: str) -> Sequence[PeekedMessage]:
        """List the ready messages that the server has pushed to this broker object, and that `take` has not returned."""
        return ()

    def count_shared_delayed(self) -> int:
        """Count the delayed messages that are kept in a place that all queues share.

        `purge` cannot tell to which queue such a message belongs.
        """
        return 0

    @abstractmethod
    def purge(self, queue: str) -> int:
        """Delete the ready and delayed messages of a queue. Claimed messages, dead letters and failures stay.

        Returns:
            The number of deleted messages.
        """

    @abstractmethod
    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """List dead letters, including parked messages. Failures are listed by `FailureStore` instead.

        Args:
            queue: The queue to read, or None for all queues.
            limit: The maximum number of messages.

        Returns:
            The dead letters, newest first.
        """

    @abstractmethod
    def revive(
        self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = (), until_at: float | None = None
    ) -> int:
        """Return dead letters and failures to their queues and reset their crash counts.

        If the broker and the backend share a store, the failure record is deleted in the same operation, so the task is
        PENDING again. The revival of a parked message, by name or by id, deletes no record. Such a message has stored no
        failure, and it may be the spent timer of a durable task whose final state has to stay.

        Args:
            ids: The task ids to revive.
            parked_tasks: Task names whose parked messages are all revived.
            until_at: Leave those of `ids` that were buried later, in POSIX seconds. It is atomic with the revival. A
                broker without `Broker.failures` may ignore it, and it never applies to parked messages.

        Returns:
            The number of revived messages.
        """

    @abstractmethod
    def drop(self, ids: Sequence[str], *, until_at: float | None = None) -> int:
        """Permanently delete the dead letters and failures with these task ids.

        Args:
            ids: The task ids.
            until_at: As in `revive`.

        Returns:
            The number of deleted messages.
        """

    @abstractmethod
    def pause(self, queue: str, paused: bool) -> None:
        """Stop or resume deliveries from a queue. The state is kept in the store and outlives every process.

        Raises:
            BrokerRejected: `facts.pauses` is False.
        """

    @abstractmethod
    def cancel(self, ids: Sequence[str], keep_s: float = 86400.0) -> None:
        """Mark tasks as cancelled, so that their later deliveries have ``cancelled=True``.

        The store also notes the time. When the broker delivers a message, it looks up its `revocable_ids`, which
        include those of the calls in whose name it runs, and passes the times that it finds to `with_revocations`.

        Parked messages of these tasks become ready again, so that a worker can record them as revoked.

        Args:
            ids: The task ids.
            keep_s: The least number of seconds to keep the mark. It also stays while a stored message names it.
        """

    def revoked_at(self, task_id: str) -> float | None:
        """Return the POSIX time at which an id was last cancelled, or None if it was not or that cannot be looked up."""
        return None

    def list_cancelled(self, limit: int) -> Iterable[str]:
        """Return up to `limit` cancelled ids, for Celery's workers and, unless ``facts.is_movable``, for a migration."""
        return ()

    def find_unclaimed(self, ids: Sequence[str]) -> Sequence[str]:
        """Return those of `ids` that are certainly not among the `revocable_ids` of any claimed message.

        It needs ``facts.admin_sees_all`` or `finds_delayed`.
        """
        claimed: set[str] = set()
        # The count only has to show which queues have any claimed message, so it may stop at one.
        for depth in self.depth_up_to((), CountLimits(claimed=1)):
            views = self.peek(depth.queue, CLAIMED_MAX, "claimed") if depth.claimed else ()
            if len(views) >= CLAIMED_MAX:  # the list may be incomplete, so no id is certainly unclaimed
                return []
            claimed.update(revocable_ids(*(view.message for view in views)))
        return [task_id for task_id in ids if task_id not in claimed]

    def count_consumers(self, queue: str) -> int | None:
        """Return the number of consumers, 0 for a queue that does not exist, or None if the server cannot count them."""
        return None
