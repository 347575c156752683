"""Withdrawing the output of durable work that no longer counts.

A reader discards the values of an attempt when it meets a value of the next one (`celeriac._features.output.rules`).
That is not enough if the next attempt emits nothing, or if there is none because the step was dropped. A run therefore
also writes a withdrawal to its streams in those cases. It is buffered like a value, so it is stored before the next
write to the journal. The journal knows the task's streams, so a task without any makes no request.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from celeriac._core.model.marks.durable import Caller, OutputPosition
from celeriac._core.model.runs.context import Run
from celeriac._features.durable.journals.store import JournalCopy, StoredJournal

if TYPE_CHECKING:
    from celeriac._features.output.rules import ScopeAttempt
    from celeriac._features.output.run import RunOutput


class Withdrawals:
    """The withdrawals of one run."""

    def __init__(self, run: Run, stored: StoredJournal) -> None:
        self._run = run
        self._stored = stored

    def drop_call(self, key: str, item: int = 0) -> None:
        """Withdraw what a call has emitted, or a loop from this item on, and what the body has emitted after it."""
        self._withdraw(key, lambda output: output.scopes_of_call(key, item))

    def repeat_member(self, caller: Caller) -> None:
        """Withdraw the earlier attempts of a member of a call, if it has had any."""
        if caller.attempt:
            self._withdraw(f"{caller.key}[{caller.member}]", lambda output: [output.attempt_of_member(caller)])

    def leave_position(self, point: OutputPosition | None) -> None:
        """Withdraw the values that an earlier run of the body has emitted at this position, and this run has not."""
        if point is not None and not point.is_replayed and not point.is_abandoned:
            key = point.key
            self._withdraw("", lambda output: [output.rest_of_body(key)])

    def _withdraw(self, source: str, make_attempts: Callable[[RunOutput], list[ScopeAttempt]]) -> None:
        run = self._run
        stored = self._stored
        if isinstance(stored, JournalCopy) or run.context.called_directly:
            return
        task_ids = {*stored.journal.other_streams}
        if stored.journal.has_stream:
            task_ids.add(stored.task_id)
        if task_ids or run.output is not None or run.context.is_eager:
            from celeriac._features.output.run import output_of  # imported lazily: most tasks do not emit

            output = output_of(run)
            output.withdraw(task_ids, make_attempts(output), source)
