"""The cancelled workflows, as sources of their list. A position in each is a time.

Revocations cannot be listed, so a workflow is found by what its cancellation has left in the task history.

| The workflow | What shows that it was cancelled |
|---|---|
| A durable task | Its last run is REVOKED. |
| A canvas | Its record is closed, and has a cancelled task. |
| A canvas that had failed before `revoke()`, or has since | Its record says that it has failed, and its kept failures are revoked. |
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from celeriac._core.model.ids import created_at
from celeriac._core.model.runs.progress import Progress
from celeriac._core.model.states import REVOKED
from celeriac._core.monitoring.history import TaskRun
from celeriac._core.monitoring.history.workflows import WorkflowRecord, WorkflowState, is_failure
from celeriac._core.monitoring.shown_calls import ShownCall
from celeriac._features.durable.rules.records import Journal
from celeriac.operations.bulk import decode_cursor, encode_cursor
from celeriac.operations.connections import Connections
from celeriac.operations.task_state import begun_journals, cancelled_steps
from celeriac.operations.workflows.canvases import Canvases
from celeriac.operations.workflows.identity import identity_of_record
from celeriac.operations.workflows.matching import ShownStep, WorkflowQuery
from celeriac.operations.workflows.model import Candidate, WorkflowSummary

RUNS_SOURCE = "runs"
_READ_SIZE = 200


class CancelledWorkflows:
    """One reading of these sources. Its methods raise InvalidArgument, and the errors of the history."""

    def __init__(self, connections: Connections, canvases: Canvases, query: WorkflowQuery) -> None:
        self._connections = connections
        self._canvases = canvases
        self._query = query

    def catch_up(self, position: str | None) -> Iterator[Candidate]:
        """Read the open canvases, which closes those whose cancellation no worker has seen. No candidate has a row."""
        before_at = None if position is None else decode_cursor(position, float)

        while records := self._canvases.newest("open", before_at, _READ_SIZE):
            yield from (Candidate("open", encode_cursor(each.started_at), each.started_at) for each in records)
            before_at = records[-1].started_at

    def canvases(self, state: WorkflowState, position: str | None) -> Iterator[Candidate]:
        """Yield the failed or the closed canvases before a position. The name of this source is the state."""
        before_at = None if position is None else decode_cursor(position, float)
        index = self._connections.history().workflow_index()

        while records := index.newest(state, before_at, _READ_SIZE):
            for record, is_cancelled in zip(records, self._are_cancelled(records), strict=True):
                candidate = Candidate(state, encode_cursor(record.listed_at), record.listed_at)
                yield self._with_canvas(candidate, record) if is_cancelled else candidate
            before_at = records[-1].listed_at

    def _are_cancelled(self, records: Sequence[WorkflowRecord]) -> Iterator[bool]:
        letters = self._connections.letters([step.id for record in records for step in record.failed])
        cancelled_ids = cancelled_steps(self._connections, (letter.message for letter in letters.values()))

        for record in records:
            if record.failed:
                kept_ids = {step.id for step in record.failed if step.id in letters}
                yield bool(kept_ids) and kept_ids <= cancelled_ids
            else:
                yield record.is_canvas and any(step.is_cancelled for step in record.steps.values())

    def _with_canvas(self, candidate: Candidate, record: WorkflowRecord) -> Candidate:
        row = WorkflowSummary(
            id=record.end_id or record.last_id,
            kind="canvas",
            name="",
            state=REVOKED,
            started_at=record.started_at,
            progress=Progress(record.succeeded, record.total),
        )
        step = ShownStep(None, [record.end_name, *(each.name for each in record.failed)])
        return self._query.compare_canvas(candidate, row, identity_of_record(record), step)

    def durable_tasks(self, position: str | None) -> Iterator[Candidate]:
        """Yield the runs that were revoked before a position."""
        before_at = None if position is None else decode_cursor(position, float)
        history = self._connections.history()

        while True:
            page = history.search(state=REVOKED, before_at=before_at, limit=_READ_SIZE)
            ids = [run.id for run in page.runs]
            journals = begun_journals(self._connections.app, ids)
            records = history.workflow_index().get_many(ids)

            for run, record in zip(page.runs, records, strict=True):
                candidate = Candidate(RUNS_SOURCE, encode_cursor(run.ended_at), run.ended_at)
                journal = journals.get(run.id)
                # A durable task that is a step of a canvas is listed under that.
                has_own_row = record is None and self._has_ended_workflow(run, journal)
                yield self._with_durable_task(candidate, run, journal) if has_own_row else candidate

            before_at = page.next_before_at
            if before_at is None:
                return
            # The search may have read many runs without finding one, which counts as examining something.
            yield Candidate(RUNS_SOURCE, encode_cursor(before_at), before_at)

    def _has_ended_workflow(self, run: TaskRun, journal: Journal | None) -> bool:
        """Return whether a revoked run is the cancellation of a durable task that no other one has called."""
        if is_failure(run.state, run.outcome):  # it has expired
            return False
        if journal is not None:
            return journal.caller is None and journal.end == REVOKED

        # It has never begun, or its journal has expired. The run of a called task names its caller as a later step.
        task = self._connections.app._celeriac.load_tasks().get(run.name)
        return task is not None and task._celeriac.policy.is_durable and not run.steps

    def _with_durable_task(self, candidate: Candidate, run: TaskRun, journal: Journal | None) -> Candidate:
        call = ShownCall(run.name, run.args, run.kwargs)
        row = WorkflowSummary(
            id=run.id,
            kind="durable",
            name=run.name,
            arguments=self._query.arguments_of(call),
            state=REVOKED,
            started_at=created_at(run.id) if journal is None else journal.started_at,
            ended_at=run.ended_at,
        )
        return replace(candidate, workflow=row, match=self._query.compare(row, [run.name], call))
