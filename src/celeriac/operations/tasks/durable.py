"""The durable tasks that have not finished: `app.operations.durable`.

A durable task records its steps and its current wait in a *journal* in the state store. Once it has been suspended, it
is also in an *index*, whose keys sort by the time at which the tasks began. A listing goes through that index, and its
cursor is the last key that it has dealt with, in hexadecimal. A task that was never suspended is not in the index, so
the workers are asked for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Literal

from msgspec import Struct

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import InvalidArgument
from celeriac._core.monitoring.search import Match
from celeriac._features.durable import rules
from celeriac._features.durable.journals.index import INDEX_PREFIX, index_key, read_journals, scan_index
from celeriac._features.durable.journals.store import StoredJournal, journals_of
from celeriac._features.durable.rules import Journal, Wait, WaitKind
from celeriac.operations.bulk import STEP_SIZE, BulkAction, BulkReport
from celeriac.operations.connections import Connections
from celeriac.operations.failed.retry_from_step import RetryFromStep
from celeriac.operations.messages import TaskMessage, describe_message, listing_limit
from celeriac.operations.monitoring.workers import WorkerOperations
from celeriac.operations.tasks.details import TaskOperations
from celeriac.operations.waiting.selection import CallMatcher

_EXAMINED_MAX = 5000
"""How many tasks one page examines, so that the cost of a filter does not grow with their number."""


class DurableWait(Struct, frozen=True, kw_only=True):
    """What a durable task waits for. Times are POSIX seconds."""

    kind: WaitKind
    """``wait_for``, ``sleep``, ``call``, ``retry`` or ``limit``."""
    step: str
    """The step that waits. It is empty for a retry of the whole task."""
    events: tuple[str, ...]
    """The names of the events that end a ``wait_for``."""
    since_at: float
    until_at: float | None

    @property
    def text(self) -> str:
        """A short description, such as ``event approved or rejected``."""
        if self.kind == "wait_for":
            return f"event {' or '.join(self.events)}"
        if self.kind == "retry":
            return f"retry of {self.step or 'the task'}"
        if self.kind == "limit":
            return f"limit of {self.step}"
        return f"{self.kind} {self.step}"


class DurableTask(Struct, frozen=True, kw_only=True):
    """A durable task that has begun and not ended. Times are POSIX seconds."""

    id: str
    task: str
    """The registered name of the task."""
    queue: str
    started_at: float
    state: Literal["waiting", "ready", "running"]
    """``ready`` if its wait is over, and no worker has continued it yet."""
    wait: DurableWait | None
    """None unless it is waiting."""
    is_revoked: bool
    """Whether it was revoked, and has yet to clean up."""
    message: TaskMessage | None = None
    """Its call. None while it is running."""


class DurablePage(Struct, frozen=True):
    """One page of unfinished durable tasks."""

    tasks: Sequence[DurableTask]
    """In the order of their starts, the oldest first."""
    cursor: str | None
    """Continues the list, or None at its end. With a filter, a page may be short or empty and still have one."""
    unreadable: int = 0
    """How many more tasks may match a search, but have arguments that are too long, hidden or encrypted."""


class DurableOperations:
    """Durable tasks. `tasks.journal` returns the steps of one, and `tasks.notify` sends it an event."""

    def __init__(self, connections: Connections, tasks: TaskOperations, workers: WorkerOperations) -> None:
        self._connections = connections
        self._tasks = tasks
        self._workers = workers

    def list(
        self, *, task: str | None = None, awaits: str | None = None, limit: int | None = 50, cursor: str | None = None
    ) -> DurablePage:
        """List the durable tasks that have begun and not ended, once each.

        A task that has never waited is listed while a worker says by remote control that it is running.

        Args:
            task: List only the tasks with this name.
            awaits: List only those that wait for the event, or in the step, of this name.
            limit: The most tasks to list, or None for all, up to a million.
            cursor: That of the previous page.

        Raises:
            InvalidArgument: A filter is empty, or `limit` or `cursor` is invalid.
            NotImplementedError: The state store has no sorted keys.
        """
        _refuse_empty(task=task, awaits=awaits)

        def compare(found: DurableTask, _journal: Journal) -> Match:
            return Match.of(awaits is None or _awaits(found.wait, awaits))

        return self._page(task, compare, limit, cursor, with_running=awaits is None)

    def suspended(
        self,
        *,
        task: str | None = None,
        queue: str | None = None,
        search: str | None = None,
        awaits: str | None = None,
        limit: int | None = 50,
        cursor: str | None = None,
    ) -> DurablePage:
        """List the durable tasks that are waiting. It takes the arguments of `list`, and raises as that does.

        `queue` selects one queue. The words of `search` are looked for in the call, and in what the task waits for.
        """
        _refuse_empty(task=task, queue=queue, search=search, awaits=awaits)
        calls = CallMatcher(self._connections, search)
        if queue:
            queue = self._connections.queue_name(queue)

        def compare(found: DurableTask, journal: Journal) -> Match:
            if found.wait is None or journal.wait is None or queue not in {None, found.queue}:
                return Match.NO
            if awaits is not None and not _awaits(found.wait, awaits):
                return Match.NO
            # The first message of a wait is the one with which the task will go on, so it has the task's own arguments.
            return calls.compare(journal.wait.messages[0], found.wait.text, found.wait.step)

        return self._page(task, compare, limit, cursor, with_running=False)

    def _page(
        self,
        task: str | None,
        compare: Callable[[DurableTask, Journal], Match],
        limit: int | None,
        cursor: str | None,
        *,
        with_running: bool,
    ) -> DurablePage:
        """Return the next page of the tasks for which `compare` says yes.

        `after` is the key of the last task that was dealt with, and becomes the cursor. A full page ends only at the
        next match, so that a list without further matches usually ends without a cursor.
        """
        wanted = listing_limit(limit)
        after = _key_in(cursor)
        app = self._connections.app
        now = app._celeriac.times.wall()

        tasks = list[DurableTask]()
        unreadable = 0
        for examined, (key, stored) in enumerate(self._journals(after, task, with_running=with_running)):
            if limit is not None and examined >= max(wanted, _EXAMINED_MAX):
                return DurablePage(tasks, after.hex(), unreadable)

            if stored is not None:
                found = _describe(app, stored, now)
                match = compare(found, stored.journal)
                unreadable += match is Match.UNKNOWN
                if match is Match.YES:
                    if len(tasks) == wanted:
                        return DurablePage(tasks, after.hex(), unreadable)
                    tasks.append(found)
            after = key

        return DurablePage(tasks, None, unreadable)

    def _journals(
        self, after: bytes, task: str | None, *, with_running: bool
    ) -> Iterator[tuple[bytes, StoredJournal | None]]:
        """Yield the keys after `after` in order, each with its journal unless that has ended or is of another task."""
        app = self._connections.app
        entries = scan_index(app, after, STEP_SIZE)
        running = self._running(task) if with_running else {}

        while True:
            is_last = len(entries) < STEP_SIZE
            journals = read_journals(app, [entry for entry in entries if task in (None, entry.task)])
            keys = {entry.key for entry in entries}
            # A running task is merged into the batch in whose range its key falls, so that the keys stay in order.
            keys.update(key for key in running if key > after and (is_last or key < entries[-1].key))
            for key in sorted(keys):
                yield key, journals.get(key) or running.get(key)

            if is_last:
                return
            after = entries[-1].key
            entries = scan_index(app, after, STEP_SIZE)

    def _running(self, task: str | None) -> Mapping[bytes, StoredJournal]:
        """Return the journals of the tasks that workers are running, by the keys that they would have in the index."""
        ids = [*{active.id for active in self._workers.running()}]
        return {
            index_key(stored): stored
            for stored in journals_of(self._connections.app, ids)
            if stored.journal.is_unfinished and task in (None, stored.journal.task)
        }

    def retrying(self, task_id: str, *, from_step: str) -> BulkAction:
        """Return the action that makes a failed task forget a step and the later ones, and retries it.

        The warnings of its preview name the steps that will run again, and the events that must be sent again.
        `durable.key` returns the same keys as before.

        Args:
            task_id: The task's id.
            from_step: The name of a step, or ``NAME#2`` for the second use of that name.

        Raises:
            InvalidArgument: From the action, if the task is not durable, has not failed, or has no such step.
            JournalLost: From the action, if the recorded steps cannot be read.
        """
        return RetryFromStep(self._connections, self._tasks, task_id, from_step)

    def retry(self, task_id: str, *, from_step: str) -> BulkReport:
        """Run `retrying` without a preview."""
        return self.retrying(task_id, from_step=from_step).run()


def _refuse_empty(**filters: str | None) -> None:
    for field, text in filters.items():
        if text is not None and not text.strip():
            raise InvalidArgument(field, "it is empty; leave it out to list all tasks")


def _key_in(cursor: str | None) -> bytes:
    try:
        key = INDEX_PREFIX if cursor is None else bytes.fromhex(cursor)
    except ValueError:
        key = b""
    if not key.startswith(INDEX_PREFIX):
        raise InvalidArgument("cursor", "pass the cursor of the previous page unchanged")
    return key


def _describe(app: AppLike, stored: StoredJournal, now: float) -> DurableTask:
    journal = stored.journal
    state: Literal["waiting", "ready", "running"]
    wait = None

    if journal.wait is None:
        state = "running"
    elif rules.delay_s(journal, journal.wait, now):
        state = "waiting"
        wait = _describe_wait(journal, journal.wait)
    else:
        state = "ready"

    return DurableTask(
        id=stored.task_id,
        task=journal.task,
        queue=journal.queue,
        started_at=journal.started_at,
        state=state,
        wait=wait,
        is_revoked=bool(journal.revocation),
        message=None if journal.wait is None else describe_message(app, journal.wait.messages[0]),
    )


def _describe_wait(journal: Journal, wait: Wait) -> DurableWait:
    # A task may have been woken in vain, such as by an event that did not fit, and suspended again. `wait.since_at` is
    # then the time of the last suspension, so the start of the step is shown instead.
    begun = None if wait.kind == "retry" else journal.open_steps.get(wait.key)
    since_at = wait.since_at if begun is None else begun.started_at

    until_at = wait.until_at
    if begun is not None:
        waits_for_members = wait.kind == "call" and wait.until_at == begun.until_at
        if waits_for_members:
            # The call of a group has a deadline even if the task has set no timeout. Such a deadline is not shown.
            until_at = rules.chosen_deadline(begun)
    return DurableWait(kind=wait.kind, step=wait.key, events=wait.events, since_at=since_at, until_at=until_at)


def _awaits(wait: DurableWait | None, name: str) -> bool:
    return wait is not None and name in (*wait.events, wait.step, rules.name_of(wait.step))
