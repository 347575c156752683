"""The cancelled workflows, as sources of their list. A position in each is a time.

Revocations cannot be listed, so a workflow is found by what its cancellation has left in the task history.

| The workflow | What shows that it was cancelled |
|---|---|
| A durable task | Its last run is REVOKED. |
| A canvas | Its record is closed, and has a cancelled task. |
| A canvas that had failed before `revoke()`, or has since | Its record says that it has failed, and its kept failures are revoked. |

A failed durable task whose cancellation no worker has taken yet has left nothing there, and comes from `debts.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import compress

from msgspec.structs import replace

from celeriac._core.model.ids import created_at
from celeriac._core.model.runs.progress import Progress
from celeriac._core.model.states import FAILURE, RETRY, REVOKED
from celeriac._core.model.workflows.derived_ids import block_of, ids_before
from celeriac._core.monitoring.history import TaskRun
from celeriac._core.monitoring.history.workflows import StepEvent, WorkflowRecord, WorkflowState, is_failure
from celeriac._core.monitoring.search import Match
from celeriac._core.monitoring.shown_calls import ShownCall
from celeriac._features.durable.rules.records import Journal
from celeriac.operations.bulk import decode_cursor, encode_cursor
from celeriac.operations.connections import Connections
from celeriac.operations.task_state import begun_journals, cancelled_steps
from celeriac.operations.workflows.canvases import Canvases
from celeriac.operations.workflows.durable_steps import is_listed_by_journal, stands_for_canvas
from celeriac.operations.workflows.identity import identity_of_record
from celeriac.operations.workflows.matching import ShownStep, WorkflowQuery
from celeriac.operations.workflows.model import Candidate, WorkflowError, WorkflowSummary

RUNS_SOURCE = "runs"
_READ_SIZE = 200
_SEARCHED_IDS_MAX = 20
"""How many steps, groups or roots of one canvas a search looks up in the history. Each costs a request."""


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
            are_cancelled = [*self._are_cancelled(records)]
            # Only a failed step may have yet to react to its cancellation.
            step_ids = [step.id for record in compress(records, are_cancelled) for step in record.failed[:1]]
            journals = begun_journals(self._connections.app, step_ids)

            for record, is_cancelled in zip(records, are_cancelled, strict=True):
                candidate = Candidate(state, encode_cursor(record.listed_at), record.listed_at)
                if is_cancelled:
                    step_id = _stopped_steps(record)[0].id
                    if not is_listed_by_journal(step_id, journals.get(step_id), record, self._query):
                        candidate = self._with_canvas(candidate, record)
                yield candidate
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
        """Complete the candidate of a canvas. Any of its tasks finds it, because any may have while it was open."""
        row = WorkflowSummary(
            id=record.end_id or record.last_id,
            kind="canvas",
            name="",
            state=REVOKED,
            started_at=record.started_at,
            progress=Progress(record.succeeded, record.total),
        )
        step_id = _stopped_steps(record)[0].id
        if stands_for_canvas(step_id, record):
            candidate = replace(candidate, durable_id=step_id)

        identity = identity_of_record(record)
        tasks = [record.end_name, *(each.name for each in record.steps.values())]
        compared = self._query.compare_canvas(candidate, row, identity, ShownStep(None, tasks))
        may_match = self._query.wanted.search is not None and self._query.selects(row, [*identity.tasks, *tasks])
        if compared.match is Match.YES or not may_match:
            return compared

        for run in self._runs_of(record):
            step = ShownStep(ShownCall(run.name, run.args, run.kwargs), tasks, run.id)
            found = self._query.compare_canvas(candidate, _with_error_of(run, row), identity, step)
            if found.match is Match.YES and found.workflow is not None:
                return replace(found, workflow=replace(found.workflow, error=None))
        return compared

    def _runs_of(self, record: WorkflowRecord) -> Iterator[TaskRun]:
        """Yield runs of a canvas: first those around its stopped steps and its end, and then the earlier ones."""
        ids = {record.end_id, record.last_id, *(step.id for step in _stopped_steps(record)[:_SEARCHED_IDS_MAX])}
        ids.update(sorted(record.group_ids)[:_SEARCHED_IDS_MAX])
        # In a group of chains, only the last step of each chain names the group.
        ids.update(ids_before(record.end_id, record.seed, _SEARCHED_IDS_MAX))

        nearest = self._connections.related_runs(ids)
        yield from (run for run in nearest if _is_step(run, record))

        root_ids = {run.root_id or run.id for run in nearest if _is_step(run, record)} - ids
        if root_ids:
            earlier = self._connections.related_runs(set(sorted(root_ids)[:_SEARCHED_IDS_MAX]))
            yield from (run for run in earlier if _is_step(run, record))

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
                has_own_row = not stands_for_canvas(run.id, record) and self._has_ended_workflow(run, journal)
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
        match = self._query.compare(row, [run.name], call)

        # Plain words may have found it by an error, which only its earlier runs have.
        has_plain_words = any("=" not in word for word in (self._query.wanted.search or "").split())
        if match is Match.NO and has_plain_words and self._query.selects(row, [run.name]):
            earlier_rows = (_with_error_of(each, row) for each in self._connections.runs_of(run.id))
            if any(self._query.compare(each, [run.name], call) is Match.YES for each in earlier_rows):
                match = Match.YES
        return replace(candidate, workflow=row, match=match)


def _stopped_steps(record: WorkflowRecord) -> list[StepEvent]:
    """Return the failed and the cancelled steps of a canvas, oldest first, and last one that was only concluded."""
    stopped = (step for step in record.steps.values() if step.has_failed or step.is_cancelled)
    return sorted(stopped, key=lambda step: (step.is_concluded, step.at))


def _is_step(run: TaskRun, record: WorkflowRecord) -> bool:
    """Return whether a run is of a canvas, and not of another one that the same task has sent."""
    if run.id in record.steps or run.id == record.last_id or run.group_id in record.group_ids:
        return True
    named_ids = (run.id, *(step.id for step in run.steps))
    return any(block_of(task_id) == block_of(record.end_id) for task_id in named_ids)


def _with_error_of(run: TaskRun, row: WorkflowSummary) -> WorkflowSummary:
    """Return a row as it was after a run, so that the words of an error still find it."""
    if run.state not in {FAILURE, RETRY}:
        return row
    return replace(row, error=WorkflowError(text=run.outcome or "", task_id=run.id, call=""))
