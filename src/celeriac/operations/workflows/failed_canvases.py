"""The end of a canvas that is cancelled after it has failed.

The revocation keeps its failed steps from being retried, but no worker gets their messages again. Their kept failures
would go on being counted until they expire, and their results would say FAILURE. So the cancellation ends these steps
itself. A durable step is left to a worker, which has to run its undos, and keeps the failure of one of those.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence

from celeriac._core.model.message import DeadLetter
from celeriac._core.model.states import REVOKED
from celeriac._core.monitoring.history.workflows import StepEvent, WorkflowRecord
from celeriac._core.runtime.batches import batched
from celeriac.operations.bulk import PAGE_SIZE
from celeriac.operations.connections import Connections
from celeriac.operations.messages import canvas_position_of
from celeriac.operations.task_state import begun_journals
from celeriac.operations.tasks.details import TaskOperations
from celeriac.operations.waiting.ending import CallEnder


class FailedSteps:
    """The failed steps of some canvases.

    Args:
        connections: The app's servers.
        letters: The kept failures of each canvas, by its id.
        records: The history's records of these canvases. They also have the steps whose failures are not kept.
    """

    def __init__(
        self,
        connections: Connections,
        letters: Mapping[str, Sequence[DeadLetter]],
        records: Collection[WorkflowRecord],
    ) -> None:
        self._connections = connections
        kept = [letter for some in letters.values() for letter in some]
        recorded = [(record, step) for record in records for step in record.failed]

        step_ids = {letter.message.id for letter in kept} | {step.id for _, step in recorded}
        unreadable_ids: set[str] = set()
        journals = begun_journals(connections.app, [*step_ids], unreadable_ids)
        self.durable_ids = unreadable_ids | {task_id for task_id, each in journals.items() if not each.has_given_up}
        """The steps that are left to a worker. One that has given up has nothing left to do."""

        self.letters = [letter for letter in kept if letter.message.id not in self.durable_ids]
        """The kept failures that `end` deletes."""
        self._recorded = [(record, step) for record, step in recorded if step.id not in self.durable_ids]

    def end(self, tasks: TaskOperations) -> None:
        """End the steps as REVOKED, once their canvases have been revoked. It may be repeated after an interruption."""
        connections = self._connections
        for letters in batched(self.letters, PAGE_SIZE):
            CallEnder(connections, tasks).end_failed([letter.message for letter in letters])

        # A history is empty until its workers have written their first batch.
        is_recording = connections.app.conf["worker_task_history"] or connections.has_history()
        if self._recorded or (self.letters and is_recording):
            connections.history().workflow_index().add(self._events())

        # Deleting comes last, because the next attempt finds the steps by their kept failures.
        for letters in batched(self.letters, PAGE_SIZE):
            connections.admin().drop([letter.message.id for letter in letters])

    def _events(self) -> list[StepEvent]:
        """Return an event for each step, also for one whose worker has yet to write its failure to the history."""
        # An event replaces that of the failure only if it is not earlier, and the worker's clock may be ahead of this one.
        now = time.time()
        events: dict[str, StepEvent] = {}

        for letter in self.letters:
            message = letter.message
            if position := canvas_position_of(self._connections.app, message):
                events[message.id] = StepEvent(max(now, letter.buried_at), message.id, message.task, REVOKED, position)

        for record, step in self._recorded:
            name = step.name or record.end_name
            events[step.id] = StepEvent(max(now, step.at), step.id, name, REVOKED, step.position)
        return [*events.values()]
