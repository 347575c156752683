"""The transitions that record, reopen and forget the entries of a journal, and what its open entries tell."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import count
from typing import TypeVar

from msgspec.structs import replace

from celeriac._core.model.runs.streams import STREAMS_MAX
from celeriac._features.durable.rules.entry_keys import BLOCK_PREFIX, NOTE_PREFIX, is_forgotten_block
from celeriac._features.durable.rules.lifetimes import JOURNAL_S
from celeriac._features.durable.rules.records import NO_TIME, Journal, OpenStep, RecordedStep, SentCall
from celeriac._features.durable.rules.undos import unsettled_members

T = TypeVar("T")
STEPS_MAX = 10_000
_FORGOTTEN_MEMBERS_KEY = NOTE_PREFIX + "members"
"""The key of the note whose `RecordedStep.unsettled_ids` are the members of forgotten calls."""


def between_steps(journal: Journal) -> Journal:
    """Record that no step without a mark is running."""
    return replace(journal, may_be_in_step=False) if journal.may_be_in_step else journal


def with_class_replays(journal: Journal, count: int) -> Journal:
    """Set `Journal.class_replays`."""
    return replace(journal, class_replays=count)


def with_step(journal: Journal, key: str, step: RecordedStep) -> Journal:
    """Record a step for good."""
    return replace(journal, steps={**journal.steps, key: step}, open_steps=_without(journal.open_steps, key))


def with_open_step(journal: Journal, key: str, begun: OpenStep) -> Journal:
    """Record the progress of a step: a deadline, a cursor, a retry or an error that may not be caught."""
    return replace(journal, open_steps={**journal.open_steps, key: begun})


def without_open_step(journal: Journal, key: str, begun: OpenStep) -> Journal:
    """Forget a step that has not ended, unless it has made progress since `begun`."""
    if journal.open_steps.get(key) != begun:
        return journal
    return replace(journal, open_steps=_without(journal.open_steps, key))


def without_errors(journal: Journal) -> Journal:
    """Forget the errors that have ended a run, so that a retry repeats those steps."""
    if not journal.open_steps:
        return journal
    reopened = {key: _reopened(begun, begun.raised) for key, begun in journal.open_steps.items() if begun.raised}
    return replace(journal, open_steps=journal.open_steps | reopened)


def _reopened(begun: OpenStep, raised: RecordedStep) -> OpenStep:
    # A timeout that has run out does not start again, because that could repeat a late charge or accept a late event.
    has_timed_out = raised.outcome == "timeout"
    return replace(
        begun,
        raised=None,
        retries=0,
        retry_at=None,
        timeout_s=None if has_timed_out else begun.timeout_s,
        is_reopened=True,
        has_timed_out=has_timed_out,
    )


def without_steps(journal: Journal, steps: Mapping[str, RecordedStep], forgotten: Collection[str]) -> Journal:
    """Forget these of a failed task's `steps`, which include those in pages, and every step that has not ended.

    The effects of those steps remain, so the undos of their blocks stay owed. The body need not enter such a block again,
    so its note gets a key that no block has: ``charge#01`` for ``charge``, from which `name_of` gives the old key.
    """
    spare_numbers = count(1 + sum(map(is_forgotten_block, steps)))
    kept = {}
    for key, step in steps.items():
        if key not in forgotten or is_forgotten_block(key):
            kept[key] = step
        elif key.startswith(BLOCK_PREFIX) and step.payload is not None:
            kept[f"{key}#0{next(spare_numbers)}"] = step

    if member_ids := forgotten_members(journal, steps, forgotten):
        kept[_FORGOTTEN_MEMBERS_KEY] = RecordedStep("note", 0.0, 0.0, unsettled_ids=tuple(member_ids))
        journal = replace(journal, has_forgotten_members=True)

    if journal.has_stream or journal.other_streams:
        calls = [key for key in forgotten if not key.startswith(NOTE_PREFIX)]
        journal = replace(journal, dropped_keys=(*journal.dropped_keys, *calls, *journal.open_steps))
    failure = journal.failure and replace(journal.failure, timed_out_key="", final_key="", origin_id="")
    return replace(
        journal,
        steps=kept,
        pages=(),
        pages_at=NO_TIME,
        open_steps={},
        wait=None,
        failure=failure,
        has_forgotten_steps=True,
    )


def forgotten_members(journal: Journal, steps: Mapping[str, RecordedStep], forgotten: Collection[str]) -> list[str]:
    """Return the members that may be unsettled, of the calls that `without_steps` forgets."""
    open_ids = [task_id for sent in sent_calls(journal).values() for task_id in sent.task_ids]
    recorded_ids = unsettled_members({key: steps[key] for key in (*forgotten, _FORGOTTEN_MEMBERS_KEY) if key in steps})
    return [*dict.fromkeys((*recorded_ids, *open_ids))]


def without_forgotten_members(journal: Journal) -> Journal:
    """Clear `Journal.has_forgotten_members`."""
    return replace(journal, has_forgotten_members=False)


def without_dropped_keys(journal: Journal) -> Journal:
    """Record that the output of the forgotten steps has been withdrawn."""
    return replace(journal, dropped_keys=())


def with_other_stream(journal: Journal, task_id: str) -> Journal | None:
    """Record that the task writes to the stream of another. Return None if that changes nothing."""
    if not journal.is_unfinished or task_id in journal.other_streams or len(journal.other_streams) >= STREAMS_MAX:
        return None
    return replace(journal, other_streams=(*journal.other_streams, task_id))


def chosen_deadline(begun: OpenStep) -> float | None:
    """Return the deadline of a durable call for display, or None if the task has not given it a timeout.

    A call of a group always has one of a month or more, because the outcomes of its members would expire.
    """
    if begun.until_at is None or begun.sent is None or begun.timeout_s is not None:
        return begun.until_at

    is_implicit = begun.sent.is_group and begun.until_at - begun.started_at >= JOURNAL_S
    return None if is_implicit else begun.until_at


def called_task_ids(journal: Journal) -> list[str]:
    """Return the tasks of the calls that have not ended."""
    running = (begun for begun in journal.open_steps.values() if begun.raised is None and not begun.is_reopened)
    return [task_id for begun in running if begun.sent for task_id in begun.sent.task_ids]


def sent_calls(journal: Journal) -> dict[str, SentCall]:
    """Return, by their ids, the calls that have been sent and are not finally recorded."""
    return {begun.sent.id: begun.sent for begun in journal.open_steps.values() if begun.sent is not None}


def with_call_ended(journal: Journal, key: str, call_id: str) -> Journal | None:
    """Signal that each member of a call has an outcome. Return None if the task no longer waits for that call."""
    begun = journal.open_steps.get(key)
    if begun is None or begun.sent is None or begun.sent.id != call_id:
        return None
    return replace(journal, signals=journal.signals + 1)


def _without(mapping: dict[str, T], key: str) -> dict[str, T]:
    return {name: value for name, value in mapping.items() if name != key} if key in mapping else mapping
