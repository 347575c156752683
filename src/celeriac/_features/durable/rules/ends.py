"""The transitions that record the end of a run, which is a suspension or the end of its task."""

from __future__ import annotations

from msgspec.structs import replace

from celeriac._core.model.message import Message
from celeriac._core.model.states import REVOKED
from celeriac._features.durable.rules.entries import between_steps
from celeriac._features.durable.rules.records import FAILED_STATES, NO_TIME, Journal, Payload, RecordedFailure, Wait


def suspended(journal: Journal, wait: Wait) -> Journal:
    """Record a suspension, which usually shows that no step is running.

    A step that is to be repeated after a lost run may first have to wait for its rate limit. `may_be_in_step` then
    stays set, so that the step is still repeated afterwards, unless the task is revoked already.
    """
    if wait.kind != "limit" or journal.revocation:
        journal = between_steps(journal)
    return replace(journal, wait=wait, resumed_by=None, has_timers=True)


def ended(journal: Journal, state: str, copy: str, now: float, result: Payload | None = None) -> Journal:
    """Record the end of the task.

    A wait is kept: a retry goes on with it, and a worker that has lost its lease must not invalidate the timer. The
    journal of a success may stay for a month, so it drops the fields that only a further run of the body would need.
    """
    if journal.result is not None:  # a failure after the body, such as a next step that cannot be sent
        return journal

    journal = replace(journal, resumed_by=None)
    if state in FAILED_STATES:
        journal = _without_marks(journal)
    if result is None:
        return replace(journal, end=state, ended_at=now, ended_by=copy)
    return replace(
        journal,
        end=state,
        result=result,
        queue="",
        locked_at=NO_TIME,
        pages_at=NO_TIME,
        open_steps={},
        events=(),
        event_ids=tuple(event.id for event in journal.events),
        signals=0,
        body_end=None,
        ended_at=NO_TIME,
        ended_by="",
    )


def _without_marks(journal: Journal) -> Journal:
    """Count the steps that were running as failed ones. A retry repeats them, but a cancellation does not."""
    reopened = {
        key: replace(begun, is_begun=False, is_reopened=True)
        for key, begun in journal.open_steps.items()
        if begun.is_begun
    }
    return replace(journal, open_steps=journal.open_steps | reopened)


def ended_by_node(journal: Journal, state: str, copy: str, now: float) -> Journal:
    """Like `ended`, for a state that the node has decided. The run that was cut off could not complete its notes."""
    if state in FAILED_STATES and journal.is_running and journal.body_end is None and not journal.last_replay:
        journal = replace(journal, last_replay="due")
    return ended(journal, state, copy, now)


def ended_by_deletion(journal: Journal, now: float) -> Journal:
    """Like `ended`, for a task whose message is deleted. A failure goes too, or its cancellation would stay due."""
    return ended(replace(journal, failure=None), REVOKED, "", now)


def with_successor(journal: Journal, successor: Message) -> Journal:
    """Add the call of the replacement that is to take over the journal."""
    return replace(journal, successor=successor)


def with_failure(journal: Journal, failure: RecordedFailure | None) -> Journal:
    """Add what resumes a task, if it has failed."""
    return replace(journal, failure=failure if journal.end in FAILED_STATES else None)
