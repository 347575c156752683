"""Finding out whether the retry of a failed durable task can help, and what can if it does not.

A retry replays the journal, and repeats only the steps whose errors have ended the last run. It would fail in the same
way in these cases, each of which is a *retry obstacle*:

| What has happened | What helps |
|---|---|
| The body has not caught a timeout. | A retry from that step |
| The body has made further calls after an error, which has recorded it for good, and has then raised it. | A retry from that step |
| The task has given up with `durable.cancel`, and has done its undos. | A task with a new id |
| The task has passed on the error of a member that has an obstacle, or that was cancelled. | What helps that member, or else a retry from the call |
| The task has passed on the error of a joined task, which is still failed. | A retry by that task's own sender, and then a plain retry |

A retry from a step is not always possible either. The steps keep their idempotency keys, so a charge that has been
refunded would not be made again, and the task would go on without it. No retry may therefore go back past an undo.
Nor may it go back past the end of a block that was left without an error. That block would be owed again, and a
cancellation would refund an order that has been shipped.
"""

from __future__ import annotations

import shlex
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.errors import JournalLost
from celeriac._core.model.ids import is_derived
from celeriac._core.model.states import SUCCESS
from celeriac._features.durable.joined_tasks import is_joined
from celeriac._features.durable.journals.call_outcomes import read_outcomes
from celeriac._features.durable.journals.store import StoredJournal
from celeriac._features.durable.rules import admission as admission_rules
from celeriac._features.durable.rules.entry_keys import BLOCK_PREFIX, is_on_path, undone_block
from celeriac._features.durable.rules.records import SentCall
from celeriac._features.durable.stopping import owes_undos
from celeriac.operations.failed.durable_tasks import outermost_caller, readable_journals

_NESTING_MAX = 10
"""Tasks with fixed ids can call each other in a circle."""


class Obstacle(Struct, frozen=True):
    """Why a plain retry would fail again."""

    cause: str
    """Such as ``it has timed out at 'approval'``."""
    remedy: str
    """The words that lead to the command, or the whole advice if there is no `step`."""
    task_id: str = ""
    step: str = ""
    """The step of `task_id` from which a retry helps and is allowed, or an empty string."""
    has_gone_on: bool = False
    """Whether further calls have followed the error. They may have undone earlier steps, so `step` is not proposed."""

    def describe(self, own_id: str) -> str:
        """Return the cause and the remedy. ``ID`` stands for `own_id`, so that many tasks can share one warning."""
        if not self.step:
            return f"{self.cause}; {self.remedy}"
        task_id = "ID" if self.task_id == own_id else self.task_id
        return f"{self.cause}; {self.remedy}, use `celeriac retry {task_id} --from {shlex.quote(self.step)}`"


def steps_to_retry_from(stored: StoredJournal) -> list[str]:
    """Return the keys of the steps from which a failed task may be retried. Its pages must have been read."""
    journal = stored.journal
    if journal.is_over:
        return []

    # Every retry from a step forgets the open entries, so an undo that has begun and failed leaves only itself.
    open_undos = [key for key in journal.open_steps if undone_block(key) is not None]
    if open_undos or journal.body_end is not None:
        return open_undos

    # The steps of a block are recorded before its undo.
    block_ends = set(left_blocks(stored).values())
    keys: list[str] = []
    for key in stored.steps:
        if undone_block(key) is not None or key in block_ends:
            keys.clear()
        elif is_on_path(key):
            keys.append(key)
    return [*keys, *filter(is_on_path, journal.open_steps)]


def left_blocks(stored: StoredJournal) -> dict[str, str]:
    """Return, by the key of each block that no retry may open again, the last call before its end. See `Blocks.leave`."""
    if stored.journal.checks < admission_rules.CHECKS:  # the task has begun before that refusal
        return {}
    return {
        key.removeprefix(BLOCK_PREFIX): note.after
        for key, note in stored.steps.items()
        if key.startswith(BLOCK_PREFIX) and note.after
    }


def blocks_left_since(stored: StoredJournal, key: str) -> list[str]:
    """Return those of the `left_blocks` that a retry from a recorded step would open again."""
    keys = [*stored.steps]
    forgotten_keys = set(keys[keys.index(key) :]) if key in stored.steps else set()
    return [block_key for block_key, last_key in left_blocks(stored).items() if last_key in forgotten_keys]


def find_obstacle(stored: StoredJournal, depth: int = 0) -> Obstacle | None:
    """Return why the retry of a task cannot help, or None if it can. Raises BackendUnavailable.

    `depth` is the number of calls between the task that the operator has named and this one.
    """
    journal = stored.journal
    subject = "a task that it has called" if depth else "it"
    if journal.has_given_up:
        return Obstacle(f"{subject} has given up with durable.cancel", "send a task with a new id instead")
    if journal.is_over and journal.end != SUCCESS:
        return Obstacle(f"{subject} was cancelled", "send a task with a new id instead")

    failure = journal.failure
    if failure is None or journal.is_cancellation_due:
        return None

    if key := failure.timed_out_key:
        cause = f"{subject} has timed out at {key!r}, and waiting again may repeat late work or accept a late event"
        return replace(_from_step(stored, key, cause, "to do so all the same"), has_gone_on=_has_gone_on(stored, key))
    if key := failure.final_key:
        cause = f"{subject} has made further calls after the error of {key!r}, so a replay would raise that error again"
        alternative = (
            "cancel it to run its undos or, " if stored.journal.has_blocks and not depth and owes_undos(stored) else ""
        )
        obstacle = _from_step(stored, key, cause, f"{alternative}to repeat that step")
        return replace(obstacle, has_gone_on=_has_gone_on(stored, key))
    return _obstacle_of_members(stored, depth) if depth < _NESTING_MAX else None


def _has_gone_on(stored: StoredJournal, key: str) -> bool:
    """Return whether the body has made a call after the one with this key. An undo is no such call."""
    with suppress(JournalLost):  # the retry from the step reports the loss
        if key not in stored.steps and key not in stored.journal.open_steps:
            stored.read_pages()

    keys = [*stored.steps, *stored.journal.open_steps]
    return key not in keys or any(map(is_on_path, keys[keys.index(key) + 1 :]))


def _obstacle_of_members(stored: StoredJournal, depth: int) -> Obstacle | None:
    """Return the obstacle of a member whose error has failed a task."""
    journal = stored.journal
    assert journal.failure is not None

    for key, progress in journal.open_steps.items():
        # If the body has raised an error of its own instead, a repair of the body may help. It cannot catch an undo's.
        is_passed_on = bool(journal.failure.origin_id) or undone_block(key) is not None
        if progress.sent is None or not progress.is_reopened or not is_passed_on:
            continue

        for member in readable_journals(stored.app, progress.sent.task_ids):
            obstacle = find_obstacle(member, depth + 1)
            if obstacle is None and _is_failed_joined_task(member, stored, progress.sent):
                return _obstacle_of_joined(member)
            if obstacle is None:
                continue
            if obstacle.step:
                return obstacle
            # A member whose id was chosen would find its old journal again.
            if not is_derived(member.task_id):
                return Obstacle(obstacle.cause, "cancel the task, and send one with new ids instead")
            return _from_step(stored, key, obstacle.cause, "to send the tasks of that call anew")
    return None


def _is_failed_joined_task(member: StoredJournal, caller: StoredJournal, sent_call: SentCall) -> bool:
    """Return whether a call has got the error of a joined task, and would get it again."""
    journal = member.journal
    if journal.failure is None or journal.is_cancellation_due or not is_joined(member, caller.task_id):
        return False

    # Tasks of different names may share an id.
    with suppress(JournalLost):  # the retry reports the loss
        outcome = read_outcomes(caller.app, sent_call)[sent_call.task_ids.index(member.task_id)]
        return outcome is not None and outcome.failure is not None and outcome.failure.member.task == journal.task
    return False


def _obstacle_of_joined(member: StoredJournal) -> Obstacle:
    cause = f"it only waits for the task {member.task_id}, which another sender has begun and which is still failed"
    owner = outermost_caller(member)
    if owner.journal.failure is not None and owner.journal.caller is None:
        return Obstacle(cause, f"use `celeriac retry {shlex.quote(owner.task_id)}` first, and then retry this task")

    caller_id = owner.task_id if owner.journal.caller is None else owner.journal.caller.task_id
    return Obstacle(cause, f"retry this task once {caller_id} has resumed that one")


def _from_step(stored: StoredJournal, key: str, cause: str, purpose: str) -> Obstacle:
    """Return an obstacle that a retry from a step removes, unless that retry would be refused."""
    with suppress(JournalLost):  # the retry from the step reports the loss
        if stored.journal.has_blocks:
            stored.read_pages()

    if not stored.journal.has_blocks or key in steps_to_retry_from(stored):
        return Obstacle(cause, purpose, stored.task_id, key)

    if block_keys := blocks_left_since(stored, key):
        remedy = "cancel the task, which keeps the work of that block, and do the rest in another task"
        return Obstacle(f"{cause}, and it has left the block of {block_keys[-1]!r} since", remedy)
    return Obstacle(f"{cause}, and an undo has run since", "cancel the task, and send one with a new id instead")
