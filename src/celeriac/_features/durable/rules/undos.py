"""Which undos a journal owes, and the transitions that record how the body has ended."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from celeriac._features.durable.rules.entry_keys import BLOCK_PREFIX, undo_key
from celeriac._features.durable.rules.records import REVOKED_BODY, BodyEnd, Journal, RecordedStep


def owed_undos(steps: Mapping[str, RecordedStep]) -> dict[str, RecordedStep]:
    """Return the notes of the blocks whose undos are owed, by the key of the block, in the order of their calls.

    That is the latest block first. An undo is owed until its call is recorded, so also while it runs or has failed.
    """
    owed = {}
    for note_key, note in reversed([*steps.items()]):
        key = note_key.removeprefix(BLOCK_PREFIX)
        if note.undo_task and note.payload is not None and undo_key(key) not in steps:
            owed[key] = note
    return owed


def unsettled_members(steps: Mapping[str, RecordedStep]) -> list[str]:
    """Return the `RecordedStep.unsettled_ids` of all recorded calls."""
    return [task_id for step in steps.values() for task_id in step.unsettled_ids]


def with_blocks(journal: Journal) -> Journal:
    """Set `Journal.has_blocks`."""
    return replace(journal, has_blocks=True)


def with_body_end(journal: Journal, body_end: BodyEnd) -> Journal:
    """Record how the body has ended, unless that is decided already."""
    return journal if journal.body_end is not None else replace(journal, body_end=body_end)


def given_up(journal: Journal, body_end: BodyEnd) -> Journal:
    """Record `durable.cancel`. If a revocation has come first, the task ends as after that."""
    if journal.revocation:
        return with_body_end(journal, REVOKED_BODY)
    return replace(journal, revocation="cancel", body_end=body_end)


def with_last_replay(journal: Journal) -> Journal:
    """Let the next run of a revoked task replay its body."""
    return replace(journal, body_end=None, last_replay="due")


def with_undos_done(journal: Journal) -> Journal:
    """Set `BodyEnd.are_undos_done`."""
    return replace(journal, body_end=journal.body_end and replace(journal.body_end, are_undos_done=True))
