"""The row of a durable task that is a step of a canvas.

Such a task is known twice: by its journal, and by the history's record of its canvas. It *stands for* that canvas if
nothing else of the canvas runs beside it, which is so for the last task and for any step of a chain without groups. The
two then share one row, which has the id and the name of the canvas, and the state, the wait and the undos of the task.

Any other durable step has a row of its own in every state, because the members of a group may work for different
customers. So has every durable step whose canvas the history lacks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from celeriac._core.model.message import Message
from celeriac._core.model.runs.progress import Progress
from celeriac._core.model.workflows.derived_ids import is_derived
from celeriac._core.monitoring.history.workflows import WorkflowRecord
from celeriac._core.monitoring.search import Match
from celeriac._core.monitoring.shown_calls import ShownCall
from celeriac._features.durable.rules.records import Journal
from celeriac.operations.connections import Connections
from celeriac.operations.messages import canvas_position_of
from celeriac.operations.workflows.identity import identity_of_record
from celeriac.operations.workflows.matching import ShownStep, WorkflowQuery
from celeriac.operations.workflows.model import Candidate


def stands_for_canvas(task_id: str, record: WorkflowRecord | None) -> bool:
    """Return whether a durable step shares the row of the canvas with this record."""
    if record is None or record.first is None:
        return False
    return task_id == record.end_id or (record.has_first_call and not record.group_ids)


def may_have_name(task_id: str, task: str, query: WorkflowQuery) -> bool:
    """Return whether the row of a durable task may have the wanted name, which may be that of its canvas."""
    return query.wanted.task in {None, task} or is_derived(task_id)


def is_listed_by_journal(task_id: str, journal: Journal | None, record: WorkflowRecord, query: WorkflowQuery) -> bool:
    """Return whether a source of durable tasks has the row of a canvas, because this step of it has yet to end."""
    if journal is None or not stands_for_canvas(task_id, record):
        return False
    if journal.is_cancellation_due:
        return journal.is_cancelled
    return journal.is_unfinished and journal.has_timers and may_have_name(task_id, journal.task, query)


def canvases_of(connections: Connections, journals: Iterable[tuple[str, Journal]]) -> Mapping[str, WorkflowRecord]:
    """Return the records of the canvases that durable tasks stand for, by task id. Other tasks cost no request."""
    end_ids = {
        task_id: end_id for task_id, journal in journals if (end_id := _end_id_of(connections, task_id, journal))
    }
    if not end_ids:
        return {}

    records = zip(end_ids, connections.history().workflow_index().get_many([*end_ids.values()]), strict=True)
    return {task_id: record for task_id, record in records if record is not None and stands_for_canvas(task_id, record)}


def _end_id_of(connections: Connections, task_id: str, journal: Journal) -> str:
    """Return an id that leads to the record of a task's canvas, or an empty string if the task is in none."""
    if journal.caller is not None:
        return ""

    if journal.continuation is not None:
        position = canvas_position_of(connections.app, journal.continuation)
    elif journal.failure is not None:
        position = canvas_position_of(connections.app, journal.failure.message)
    else:  # only its worker has its message
        return task_id if is_derived(task_id) else ""
    return "" if position is None else position.end_id or task_id


def as_canvas(
    candidate: Candidate, record: WorkflowRecord | None, call: Message | ShownCall | None, query: WorkflowQuery
) -> Candidate:
    """Return the candidate of a durable task as that of its canvas, if it stands for one. `call` is the task's own."""
    step = candidate.workflow
    if step is None or record is None or not stands_for_canvas(step.id, record):
        return candidate

    identity = identity_of_record(record)
    row = replace(
        step,
        id=record.end_id or step.id,
        kind="canvas",
        name=identity.name,
        started_at=record.started_at,
        progress=Progress(record.succeeded, record.total),
    )
    candidate = replace(candidate, durable_id=step.id)

    # What selects the task also selects the canvas, because a cancellation of either ends the same work.
    if candidate.match is Match.YES and not step.found_by:
        return replace(candidate, workflow=replace(row, arguments=query.arguments_of(identity.first_call)))

    shown_step = ShownStep(call, [step.name, record.end_name], step.id)
    compared = query.compare_canvas(candidate, replace(row, found_by="", found_by_id=""), identity, shown_step)
    if compared.match is Match.YES or candidate.match is Match.NO:
        return compared
    return replace(candidate, workflow=replace(row, arguments=query.arguments_of(identity.first_call)))
