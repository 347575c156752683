"""The purge of a queue. It is also a bulk action, so that it can be confirmed like any other.

A broker purges a queue as a whole. That is fast and works on a full store, but would also delete the tasks that have
arrived since the plan. If there are any, the planned tasks are therefore deleted one by one instead.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from celeriac._core.limits.table import LimitTable
from celeriac._core.model.errors import BackendError, ImproperlyConfigured, NoStateStore
from celeriac._core.model.marks.bundles import NOTE_TASK
from celeriac._core.model.message import Message
from celeriac._core.model.ports import AtomicKvStore
from celeriac._core.runtime.batches import batched
from celeriac._features.equal_calls.unique import update_state
from celeriac.operations.bulk import (
    PAGE_SIZE,
    PLANNED_MAX,
    BulkAction,
    BulkReport,
    digest_of,
    encode_cursor,
    join_effects,
)
from celeriac.operations.connections import Connections
from celeriac.operations.dependents import Dependents
from celeriac.operations.subjects import row_of_message, unspent
from celeriac.operations.tasks.details import TaskOperations
from celeriac.operations.waiting.actions import DeleteMatching, Purge, dropped_undos, effects_of_deletion
from celeriac.operations.waiting.ending import may_have_waiting_tasks

log = logging.getLogger("celeriac.operations")

_WHOLE_QUEUE = "The queue is purged as a whole, so the tasks that arrive before you confirm are deleted too."
_UNDOS_UNSEEN = "Not all of its tasks could be read. Undos among the others are deleted without being named here."
_SPENT = "it is the timer of a wait that has ended, so no task needs it"


class _Loss(NamedTuple):
    """What the deletion of one message means."""

    message: Message
    effects: Sequence[str]
    drops_undo: bool


class PurgeQueue(BulkAction):
    """Deletes the ready and delayed messages of a queue, in one page.

    Args:
        connections: The app's servers.
        tasks: Its tasks.
        queue: The name of the queue.
        count_all: Returns the number of those messages, without reading them.
        purge: Deletes them all, and returns their number.
    """

    def __init__(
        self,
        connections: Connections,
        tasks: TaskOperations,
        queue: str,
        count_all: Callable[[], int],
        purge: Callable[[], int],
    ) -> None:
        self._connections = connections
        self._tasks = tasks
        self._queue = queue
        self._count_all = count_all
        self._purge = purge

    def start(self) -> str:
        """Return the cursor of the only page."""
        return encode_cursor(0)

    def run_page(self, cursor: str, *, dry_run: bool = False) -> BulkReport:
        """Carry out the only page."""
        if dry_run:
            return self._plan()

        has_plan = self._bounds.planned is not None
        if has_plan and not all(self._bounds.allows(message.id) for message in self._messages()):
            return (
                DeleteMatching(self._connections, self._tasks, self._queue, lambda _: True).within(self._bounds).run()
            )
        return BulkReport(self._purge())

    def _plan(self) -> BulkReport:
        messages = [*islice(self._messages(), PLANNED_MAX + 1)]
        losses = [loss for some in batched(messages, PAGE_SIZE) for loss in self._losses(some)]
        losses.sort(key=lambda loss: not loss.drops_undo)  # only the first rows are shown

        rows = [
            row_of_message(self._connections, loss.message, join_effects(loss.effects))
            for loss in losses[: self._bounds.rows_max]
        ]
        warnings = Counter(effect for loss in losses for effect in loss.effects if effect != _SPENT)
        plan = BulkReport(len(messages), rows=rows, warnings=dict(warnings))

        if self._connections.broker().backlog is not None and len(messages) <= PLANNED_MAX:
            return replace(plan, planned=[digest_of(message.id) for message in messages])
        return replace(plan, count=self._count_all(), notes=[_WHOLE_QUEUE, _UNDOS_UNSEEN])

    def _losses(self, messages: Sequence[Message]) -> Iterator[_Loss]:
        live = unspent(self._connections, messages)
        live_messages = set(map(id, live))  # the timers of one task share its id
        unsent_undos = dropped_undos(self._connections, live, "a purge")
        dependents = Dependents(self._connections)
        dependents.read_ahead(live)

        for message in messages:
            if id(message) not in live_messages:
                yield _Loss(message, [_SPENT], drops_undo=False)
                continue

            effects = [*effects_of_deletion(dependents, message)]
            if message.id in unsent_undos:
                effects.append(unsent_undos[message.id])
            yield _Loss(message, effects, message.id in unsent_undos or bool(dependents.describe_undo(message)))

    def _messages(self) -> Iterator[Message]:
        """Yield the messages that a purge deletes. There are none if the broker cannot be searched."""
        backlog = self._connections.broker().backlog
        cursor = None
        while backlog is not None:
            page = backlog.scan(self._queue, None, cursor, PAGE_SIZE)
            yield from (view.message for view in page.messages if view.message.task != NOTE_TASK)
            if (cursor := page.cursor) is None:
                return


def purge_and_end(connections: Connections, tasks: TaskOperations, queue: str) -> int:
    """Purge a queue, and return the number of deleted tasks.

    If a workflow, a durable task or a bundle may depend on its tasks, they are deleted message by message, so that those are
    ended too. Otherwise the broker's own purge is used.
    """
    action = Purge(connections, tasks, queue)
    if may_have_waiting_tasks(connections.app):
        return action.run().count
    try:
        has_records = connections.results().keeps_results() or _has_state_store(connections)
        if has_records and action.finds_dependents():
            return action.run().count
    except (BackendError, ImproperlyConfigured) as error:  # a purge may be the way to free a full store
        text = "Queue %s is purged, but its workflows stay PENDING, and its bundles end only if they are cancelled: %s"
        log.warning(text, queue, error, extra={"action": "purged_workflows_not_ended"})
    return purge_unseen(connections, queue)


def _has_state_store(connections: Connections) -> bool:
    try:
        connections.app._celeriac.state_store.open("a bundle")
    except NoStateStore:
        return False
    return True


def purge_unseen(connections: Connections, queue: str) -> int:
    """Purge a queue with the broker's own means, and return the number of deleted tasks.

    A durable task among them may have kept permits. A worker that waits for those frees them by the time of the purge.
    """
    began_at = connections.app._celeriac.times.wall()
    count = connections.admin().purge(queue)

    def note_purge(store: AtomicKvStore) -> None:
        LimitTable(store).note_purge(queue, began_at)

    if count:
        update_state(connections.app, note_purge, "the durable tasks that were purged keep their permits")
    return count
