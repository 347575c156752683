"""Keeps a cancellation from ending a task whose journal may not tell all that it owes.

A cancellation calls the undos of the blocks that have notes. Code that undoes its work under ``except durable.Cancelled``
has no blocks, and neither has the journal that such code has written (format 1 of `celeriac._core.wire.migrations`). Once
the code is ported, one replay makes the notes (`Journal.last_replay`). That does not work in three cases:

- The body still uses a name such as ``durable.Cancelled``.
- The journal is of format 1, and the replay has left the recorded path, so its blocks do not count.
- The journal is of format 1, and its clean-up had begun. The undos would repeat a part of that.

The task would then end as REVOKED with its card still charged, or refunded twice. It fails instead, and is kept. The same
goes for a task whose undo has been refused for its arguments (`undo_arguments.py`), until its code is repaired.
"""

from __future__ import annotations

from celeriac._core.model.errors import Ignore, JournalMismatch
from celeriac._features.durable.journals.store import StoredJournal
from celeriac._features.durable.run import DurableRun

_TERMINATE = "end the task with revoke(terminate=True)"


def problem_of_clean_up(stored: StoredJournal) -> str | None:
    """Return why a task must not go on, if it had begun a clean-up under ``except durable.Cancelled``. Its pages are read."""
    journal = stored.journal
    if not journal.revocation or journal.body_end is not None:
        return None
    if not any(step.outcome == "cancelled" for step in stored.steps.values()):
        return None
    return (
        "it had begun its clean-up under `except durable.Cancelled`, which this version cannot continue; "
        f"`celeriac task ID` shows the steps that have run. Do the others by hand, and {_TERMINATE}"
    )


def error_of_missing_notes(run: DurableRun, ending: BaseException | None) -> Exception | None:
    """Return the error for a cancellation, if the notes cannot be trusted after the body has ended with `ending`."""
    if run.notes_error is not None:
        return run.notes_error

    stored = run.writer.stored
    lacks_notes = stored.predates_blocks and not stored.journal.has_blocks and stored.journal.body_end is None
    has_ended_early = ending is not None and not isinstance(ending, Ignore)
    if not lacks_notes or not has_ended_early or run.is_on_path(ending):
        return None

    error = JournalMismatch(
        f"task {run.task.name} began before `durable.undo`, and its replay has not found out what it owes: "
        f"{run.replay.problem_of_work() or ending}. Or see to it by hand that nothing is owed, and {_TERMINATE}"
    )
    error.__cause__ = ending if isinstance(ending, Exception) else None
    return error
