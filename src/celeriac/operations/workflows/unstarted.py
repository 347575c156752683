"""The calls that match a filter of workflows, but are not in their list, because they still wait in a queue.

An operator cancels the orders of a tenant, and one of them was sent with a countdown. It has no journal yet, so no
filter selects it, and it will charge the customer when it is due. The plan therefore names it among what is left out.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from celeriac._core.model.errors import AccessDenied, NoStateStore, RightMissing
from celeriac._core.model.marks.durable import caller_in
from celeriac._core.model.marks.internal_tasks import UNLISTED_TASKS
from celeriac._core.model.message import Message
from celeriac._core.model.states import REVOKED
from celeriac._core.monitoring.search import Match
from celeriac._core.runtime.batches import batched
from celeriac._features.durable.journals.messages import is_continuation
from celeriac.operations.bulk import PAGE_SIZE, ROWS_MAX, BulkReport, PlanRow
from celeriac.operations.connections import Connections
from celeriac.operations.messages import canvas_position_of, request_of
from celeriac.operations.subjects import READ_MAX, QueueSearch, row_of_message
from celeriac.operations.task_state import begun_journals
from celeriac.operations.waiting.selection import CallMatcher
from celeriac.operations.workflows.failed_steps import failed_steps_of
from celeriac.operations.workflows.model import WorkflowFilter
from celeriac.result.diagnosis import DATA_FORMATS

_NOT_STARTED = "it has not started, and will still run; to stop it, cancel it separately"
_MAY_MATCH = "it has not started, and the search cannot tell whether its arguments match"
_NOT_SEARCHED = (
    "The queues of this broker cannot be searched. Calls that have not started are not shown, and still run."
)
_PARTLY_SEARCHED = (
    f"Only the first {READ_MAX:,} ready and delayed tasks of each queue were searched. Further calls that have not "
    "started are not shown, and still run."
)


def report_unstarted(connections: Connections, wanted: WorkflowFilter) -> BulkReport:
    """Return a report that leaves out the matching calls which belong to no listed workflow.

    With search words, those are calls of any task. Without, they are only durable tasks and the steps of canvases.
    """
    if connections.broker().backlog is None:
        return BulkReport(notes=[_NOT_SEARCHED])

    calls = CallMatcher(connections, wanted.search, wanted.task)
    search = QueueSearch(connections)
    found: dict[str, Message] = {}
    for message in search.messages():
        is_first_message = not is_continuation(message) and message.task not in UNLISTED_TASKS
        if (
            is_first_message
            and (calls or _is_workflow(connections, message))
            and calls.compare(message) is not Match.NO
        ):
            found[message.id] = message

    unlisted = [each for some in batched([*found.values()], PAGE_SIZE) for each in _unlisted(connections, some)]
    rows = [_row_of(connections, message, calls.compare(message)) for message in unlisted[:ROWS_MAX]]
    notes = [] if search.is_complete else [_PARTLY_SEARCHED]
    return BulkReport(left_out_rows=rows, left_out_count=len(unlisted), notes=notes)


def _is_workflow(connections: Connections, message: Message) -> bool:
    task = connections.app._celeriac.load_tasks().get(message.task)
    is_durable = task is not None and task._celeriac.policy.is_durable
    return is_durable or canvas_position_of(connections.app, message) is not None


def _unlisted(connections: Connections, messages: Sequence[Message]) -> list[Message]:
    """Return the messages that are not cancelled, and for which no row of the list stands."""
    positions = {message.id: canvas_position_of(connections.app, message) for message in messages}
    end_ids = {task_id: each.end_id for task_id, each in positions.items() if each is not None and each.end_id}
    listed_end_ids = _listed_canvases(connections, [*set(end_ids.values())])

    store = connections.broker().failures
    known_ids = {*begun_journals(connections.app, [*positions]), *(() if store is None else store.cancelled(messages))}
    records = zip(positions, connections.records([*positions]), strict=True)
    known_ids.update(task_id for task_id, record in records if record is not None and record.state == REVOKED)
    known_ids.update(task_id for task_id, end_id in end_ids.items() if end_id in listed_end_ids)
    return [message for message in messages if message.id not in known_ids and not _has_durable_caller(message)]


def _listed_canvases(connections: Connections, end_ids: Sequence[str]) -> set[str]:
    """Return the ids of the canvases that have a kept failure, or a record in the history."""
    listed = set(failed_steps_of(connections, end_ids))
    with suppress(NoStateStore, RightMissing, AccessDenied):  # the history is optional, and so is the right to read it
        records = connections.history().workflow_index().get_many(end_ids)
        listed.update(end_id for end_id, record in zip(end_ids, records, strict=True) if record is not None)
    return listed


def _has_durable_caller(message: Message) -> bool:
    request = request_of(message, DATA_FORMATS)
    return request is not None and caller_in(request.chain) is not None


def _row_of(connections: Connections, message: Message, match: Match) -> PlanRow:
    if match is Match.YES:
        return replace(row_of_message(connections, message, _NOT_STARTED), nearness="matches")
    return replace(row_of_message(connections, message, _MAY_MATCH), nearness="may_match")
