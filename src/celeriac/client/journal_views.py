"""The progress of a durable task, for display."""

from __future__ import annotations

from contextlib import suppress
from itertools import chain, islice

from msgspec import Struct

from celeriac.client.journals import find_stored
from celeriac.client.protocols import AppLike
from celeriac.core import durable as rules
from celeriac.core.durable import Journal, OpenStep, StepKind, StepOutcome
from celeriac.model.errors import CeleriacError, JournalLost
from celeriac.model.message import Message

_SHOWN_IDS_MAX = 100


class JournalEntry(Struct, frozen=True):
    """A durable call of a task. Times are POSIX seconds."""

    name: str
    kind: StepKind
    started_at: float
    ended_at: float | None = None
    """None for a wait or a loop that has not ended."""
    outcome: StepOutcome | None = None
    until_at: float | None = None
    """The deadline of a wait that has not ended, if it has one."""
    task_ids: tuple[str, ...] = ()
    """The first 100 tasks of a call that has failed or not ended."""
    events: tuple[str, ...] = ()
    """The names of the events that a wait is waiting for, or of the one that has ended it."""
    retry: int = 0
    """The number of the retry that it waits for, or 0."""


class JournalView(Struct, frozen=True):
    """The progress of a durable task, without its values."""

    steps: list[JournalEntry]
    """In the order of their starts. A task that has succeeded keeps them for as long as its result."""
    wait: JournalEntry | None
    """The step at which the task is suspended, if it is."""
    events: dict[str, float]
    """The events that the task has not read, with the times of their arrival."""
    end: str | None
    """The state in which the task has ended, or None."""
    owner: str | None
    """The copy id of the message that has run the task last, or None before its first run."""

    def is_owned_by(self, continuation: Message) -> bool:
        """Return whether a continuation has run the task, or is the retry of one that has. A timer has not."""
        return bool(self.owner and self.owner.encode() in continuation.properties)


def read_journal(app: AppLike, task_id: str) -> JournalView | None:
    """Return the progress of a durable task, or None if it has no journal. No value is decoded.

    Raises:
        ImproperlyConfigured: There is no state store.
        BackendUnavailable: The store cannot be reached.
        JournalLost: The journal is malformed.
    """
    stored = find_stored(app, task_id)
    journal = stored.journal
    if journal == Journal():
        return None
    with suppress(JournalLost):  # the values have expired with the result, or the next run reports the loss
        stored.read_pages()
    entries = {
        key: JournalEntry(
            key, step.kind, step.started_at, step.ended_at, step.outcome, events=(step.event,) if step.event else ()
        )
        for key, step in stored.steps.items()
        if step.kind != "done"
    }
    entries |= {key: _open_entry(journal, key, begun) for key, begun in journal.open_steps.items()}
    wait = journal.wait
    is_waiting = wait is not None and rules.delay_s(journal, wait, app.times.wall()) > 0
    return JournalView(
        steps=sorted(entries.values(), key=lambda entry: entry.started_at),
        wait=entries.get(wait.key) if wait is not None and is_waiting else None,
        events={event.name: event.at for event in reversed(journal.events)},
        end=journal.end or None,
        owner=journal.owner,
    )


def _open_entry(journal: Journal, key: str, begun: OpenStep) -> JournalEntry:
    task_ids = () if begun.sent is None else tuple(islice(chain(*begun.sent.task_ids), _SHOWN_IDS_MAX))
    wait = journal.wait
    return JournalEntry(
        key,
        begun.kind,
        begun.started_at,
        until_at=begun.retry_at or begun.until_at,
        task_ids=task_ids,
        events=wait.events if wait is not None and wait.key == key else (),
        retry=0 if begun.retry_at is None else begun.retries,
    )


def find_journal(app: AppLike, task_id: str) -> JournalView | None:
    """Like `read_journal`, but also return None if the journal cannot be read. For callers that only explain."""
    with suppress(CeleriacError):
        return read_journal(app, task_id)
    return None
