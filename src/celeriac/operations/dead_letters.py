"""The tasks that workers have given up or do not know: `app.operations.dead_letters`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from msgspec import Struct

from celeriac.model.errors import InvalidArgument
from celeriac.model.message import DeadLetter
from celeriac.operations.connections import Connections
from celeriac.operations.messages import LISTED_MAX, TaskMessage, describe_message, listing_limit
from celeriac.operations.resume import prepare_resume

BATCH_SIZE = 500
"""The most ids in one call to a store, so that no transaction blocks the workers for long."""


class DeadTask(Struct, frozen=True):
    """A dead letter, or a parked message."""

    message: TaskMessage
    reason: str
    buried_at: float
    """POSIX seconds."""
    crashes: int
    parked: bool
    """Whether the task is unknown to the workers. It runs when a worker registers it."""


class DeadLetterFilter(Struct, frozen=True, kw_only=True):
    """A selection of dead letters. Fields that are not set match all, so ``DeadLetterFilter()`` selects every one."""

    queue: str | None = None
    task: str | None = None
    """The registered name of the task."""
    search: str | None = None
    """A part of the id, task name, reason or arguments. Case is ignored."""


ALL = DeadLetterFilter()


class DeadLetterOperations:
    """The tasks that workers have given up or do not know.

    The actions work in batches. If one is interrupted, calling it again handles the rest.
    """

    def __init__(self, connections: Connections) -> None:
        self._connections = connections

    def list(self, selection: DeadLetterFilter = ALL, *, limit: int | None = 50) -> Sequence[DeadTask]:
        """List dead letters and parked messages, newest first.

        Args:
            selection: Which ones to list. By default, all.
            limit: The most to list, or None for all, up to a million.

        Raises:
            InvalidArgument: `limit` is not positive.
        """
        return [_describe(letter) for letter in self._matching(selection, listing_limit(limit))]

    def find(self, task_id: str) -> DeadTask | None:
        """Return the dead letter of a task, or None if it has none."""
        return next((_describe(letter) for letter in self._matching(ALL) if letter.message.id == task_id), None)

    def revive(self, selection: str | Iterable[str] | DeadLetterFilter) -> int:
        """Return dead letters to their queues, and reset their crash counts.

        Their workflows resume: the later tasks, which failed with them, are PENDING again.

        Args:
            selection: A task id, several ids, or a filter.

        Returns:
            The number of revived tasks. An id without a dead letter is not counted.

        Raises:
            InvalidArgument: `selection` holds something other than ids.
        """
        admin, ids = self._connections.admin(), self._ids(selection)
        buried = {letter.message.id: letter for letter in self._matching(ALL) if not letter.parked}
        count = 0
        for batch in _batches(ids):
            prepare_resume(self._connections, [buried[task_id] for task_id in batch if task_id in buried])
            count += admin.revive(batch)
        return count

    def drop(self, selection: str | Iterable[str] | DeadLetterFilter) -> int:
        """Delete dead letters permanently.

        Args:
            selection: A task id, several ids, or a filter.

        Returns:
            The number of deleted tasks. An id without a dead letter is not counted.

        Raises:
            InvalidArgument: `selection` holds something other than ids.
        """
        admin = self._connections.admin()
        return sum(admin.drop(batch) for batch in _batches(self._ids(selection)))

    def _matching(self, selection: DeadLetterFilter, limit: int = LISTED_MAX) -> Iterator[DeadLetter]:
        """Yield up to `limit` matching dead letters, newest first. The broker can filter only by queue."""
        is_narrowed = selection != DeadLetterFilter(queue=selection.queue)
        letters = self._connections.admin().dead(selection.queue, LISTED_MAX if is_narrowed else limit)
        return islice((letter for letter in letters if _matches(selection, letter)), limit)

    def _ids(self, selection: str | Iterable[str] | DeadLetterFilter) -> Sequence[str]:
        """Return the distinct ids of a selection. Those of a filter come oldest first."""
        if isinstance(selection, DeadLetterFilter):
            selection = [letter.message.id for letter in self._matching(selection)][::-1]
        ids: Sequence[object] = [selection] if isinstance(selection, str) else list(selection)
        distinct: dict[str, None] = {}
        for each in ids:
            if not isinstance(each, str):
                raise InvalidArgument("selection", f"expected task ids or a filter, not a {type(each).__name__}")
            distinct[each] = None
        return list(distinct)


def _describe(letter: DeadLetter) -> DeadTask:
    return DeadTask(describe_message(letter.message), letter.reason, letter.buried_at, letter.crashes, letter.parked)


def _matches(selection: DeadLetterFilter, letter: DeadLetter) -> bool:
    message = letter.message
    if selection.queue not in {None, message.queue} or selection.task not in {None, message.task}:
        return False
    if selection.search is None:
        return True
    text = f"{message.id}\n{message.task}\n{letter.reason}\n{describe_message(message).arguments}"
    return selection.search.lower() in text.lower()


def _batches(ids: Sequence[str]) -> Iterator[Sequence[str]]:
    for start in range(0, len(ids), BATCH_SIZE):
        yield ids[start : start + BATCH_SIZE]
