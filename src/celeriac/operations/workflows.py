"""Open and failed workflows, and the workflow of a task: `app.operations.workflows`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import get_args

from msgspec import Struct
from msgspec.structs import replace

from celeriac.history import WorkflowStep
from celeriac.history.steps import place_of
from celeriac.history.workflows import FAILED_STATES, StepEvent, WorkflowPlace, WorkflowRecord, WorkflowState
from celeriac.model.derived_ids import ids_before, is_derived
from celeriac.model.errors import CeleriacError, ImproperlyConfigured, InvalidArgument, NotFound
from celeriac.model.message import Message
from celeriac.model.states import FAILURE, PENDING, RECEIVED, REVOKED, SUCCESS
from celeriac.operations.connections import Connections
from celeriac.operations.failed_steps import EARLIER_IDS_MAX, FailedMessage, find_failed_messages
from celeriac.operations.messages import head_of, request_of
from celeriac.operations.workers import WorkerOperations
from celeriac.operations.workflow_graph import FailedStep, WorkflowGraph, build_graph, count_states
from celeriac.result.diagnosis import Reason, data_formats, steps_after
from celeriac.runtime.batches import batched

_UNRECORDED = "this task or an earlier one has failed or was revoked, but no worker has recorded that"
_LISTED_MAX = 1000
_LISTED_STEPS_MAX = 3
_DECODED_MAX = 10
"""The most failed steps whose messages are decoded to find out whether a task follows them."""


class WorkflowSummary(Struct, frozen=True, kw_only=True):
    """A workflow that has not finished, or has a failed step."""

    id: str
    """The id that sending it returned or, if that is not known, the id of one of its tasks."""
    name: str
    """The names of its first and last task, such as ``shop.reserve → shop.ship``, or one of them."""
    state: WorkflowState
    started_at: float
    """When a worker received or started its first task, in POSIX seconds."""
    updated_at: float
    """When one of its tasks last changed."""
    succeeded: int
    """The number of its tasks that have succeeded."""
    total: int | None
    """The number of its tasks, or None if that is not known."""
    failed: Sequence[FailedStep]
    """Its first three failed steps."""
    failed_count: int
    """The number of its failed steps, up to 100."""


class WorkflowPage(Struct, frozen=True):
    """One page of a list of workflows."""

    workflows: Sequence[WorkflowSummary]
    """The one that started last comes first."""
    next_before_at: float | None = None
    """The `before_at` of the next page, or None if there are no older ones. A page may be short and still have one."""
    has_history: bool = True
    """Whether any run is recorded. If not, no worker may be recording the task history."""


class Explanation(Struct, frozen=True):
    """A reason, with the name and the state of a task or a group if only its workflow tells them."""

    reason: Reason
    name: str | None = None
    state: str | None = None
    is_group: bool = False
    """If so, the name is that of a member."""


class WorkflowOperations:
    """Chains, groups and chords."""

    def __init__(self, connections: Connections, workers: WorkerOperations) -> None:
        self._connections = connections
        self._workers = workers

    def list(
        self, state: WorkflowState | None = None, *, limit: int = 50, before_at: float | None = None
    ) -> WorkflowPage:
        """List open and failed workflows, from the task history.

        Args:
            state: ``open`` or ``failed``, or None for both.
            limit: The number of workflows on a page, up to 1,000.
            before_at: The `next_before_at` of the previous page.

        Raises:
            InvalidArgument: `state` or `limit` is invalid.
            ImproperlyConfigured: The state store cannot hold a history.
        """
        states: Sequence[WorkflowState] = get_args(WorkflowState)
        if state is not None and state not in states:
            raise InvalidArgument("state", f"expected open, failed or None, not {state!r}")
        if not 1 <= limit <= _LISTED_MAX:
            raise InvalidArgument("limit", f"expected a number from 1 to {_LISTED_MAX}, not {limit!r}")
        history = self._connections.history()
        index = history.workflow_index()
        index.merge()
        wanted: Sequence[WorkflowState] = [state] if state else states
        found = [each for one in wanted for each in index.newest(one, before_at, limit + 1)]
        found.sort(key=lambda record: record.started_at, reverse=True)
        records = found[:limit]
        index.add(self._catch_up(records))
        listed = [record for record in records if record.state == state or (not state and record.state in states)]
        failed_ids = [each.id for one in listed for each in one.failed[:_LISTED_STEPS_MAX]]
        kept = self._connections.letters(failed_ids, may_scan=True)
        next_before_at = records[-1].started_at if len(found) > limit else None
        return WorkflowPage(
            [_summary(record, set(kept)) for record in listed], next_before_at, bool(found) or history.has_runs()
        )

    def dismiss(self, workflow_id: str) -> None:
        """Remove a workflow from the list. Its tasks, failures and results stay, and it returns if a step runs again.

        Raises:
            NotFound: No workflow with this id is listed.
        """
        if not self._connections.history().workflow_index().remove(workflow_id):
            raise NotFound("id", f"no workflow with the id {workflow_id[:100]!r} is listed")

    def graph(self, task_id: str) -> WorkflowGraph:
        """Return the workflow of a task or a group: its name, its failed steps, and the 200 nodes nearest to it.

        Finished tasks are found in the task history, and the others in the messages in the broker. A kept failure
        is included as soon as `get` has raised because of it, also before the history has it.
        """
        record = self._record(task_id)
        in_broker = self._failed_in_broker(task_id, record)
        seeds = [step.id for step in self._failed_steps(task_id, record, in_broker)]
        if record is not None:
            seeds.append(record.last_id)
        uncommitted = [each.step for each in in_broker.values() if not each.step.can_retry]
        graph = build_graph(self._connections, self._workers, task_id, seeds=seeds, uncommitted=uncommitted)
        if record is None or record.end_id != task_id:
            return graph
        graph = replace(graph, name=record.end_name or graph.name)
        if graph.is_group or task_id not in record.group_ids:
            return graph
        return replace(self.graph(record.last_id), name=graph.name, is_group=True)  # none of its members was sent

    def explain(self, task_id: str, reason: Reason) -> Explanation:
        """Add what its workflow tells to the reason why a task or a group has no result. Use `tasks.why` instead."""
        if reason.kind in {"running", "suspended"} or (reason.message is not None and reason.message.id == task_id):
            return Explanation(reason)
        record = self._record(task_id)
        is_end = record is not None and record.end_id == task_id
        step, name = self._failed_before(task_id, record)
        name = (record.end_name if record is not None and is_end else None) or name
        if step is not None:
            verb = "was revoked" if step.state == REVOKED else "has failed"
            cause = f"the step {step.name}[{step.id}] of its workflow {verb}: {step.error}"
            if reason.kind == "finished":
                return Explanation(Reason("finished", f"{reason.text}, because {cause}", None, step.id), name)
            text = f"it cannot succeed by waiting, because {cause}"
            is_group = record is not None and task_id in record.group_ids
            return Explanation(
                Reason("step_failed", text, None, step.id), name, FAILURE if is_group else None, is_group
            )
        if reason.kind == "finished" or not (
            record or is_derived(task_id) or self._connections.related_runs({task_id})
        ):
            return Explanation(reason, name)
        if reason.message is None or (record is not None and task_id in record.group_ids):
            graph = self.graph(task_id)
            if graph.is_group:
                counts = count_states(graph.states)
                state = SUCCESS if set(graph.states) == {SUCCESS} else None
                return Explanation(
                    Reason("group", f"it is a group, whose workflow has these tasks: {counts}"), graph.name, state, True
                )
        if reason.kind == "not_found" and record is not None and is_end and record.state == "open":
            text = (
                f"its workflow is open, but the message of its next step was not found; the latest was {record.last_id}"
            )
            return Explanation(Reason("earlier_step", text), name)
        if reason.kind == "not_found" and record is None:
            ids = ids_before(task_id, EARLIER_IDS_MAX)
            if ended := Counter(
                each.state for some in batched(ids, 200) for each in self._connections.records(some) if each
            ):
                text = (
                    f"it has no result and no message, but tasks that were sent with it have results: {count_states(ended)}. "
                    "It is the id of their group, or of a step whose result is ignored or whose message was removed"
                )
                reason = Reason("not_found", text)
        return Explanation(reason, name)

    def _failed_before(self, task_id: str, record: WorkflowRecord | None) -> tuple[FailedStep | None, str | None]:
        """Return the first failed step that a task or a group depends on, and the task's name. Each may be None."""
        is_end = record is not None and record.end_id == task_id
        if record is not None and not record.end_id and task_id not in record.steps:
            # Its messages cannot be decoded, but a task that has failed without a run can only follow a failed step.
            is_end = any(each is not None and each.state == FAILURE for each in self._connections.records([task_id]))
        in_broker = self._failed_in_broker(task_id, record)
        steps = [step for step in self._failed_steps(task_id, record, in_broker) if step.id != task_id][:_DECODED_MAX]
        messages = {step_id: each.message for step_id, each in in_broker.items()}
        messages |= {key: each.message for key, each in self._connections.letters([step.id for step in steps]).items()}
        runs = {run.id: run for run in self._connections.related_runs({step.id for step in steps})} if steps else {}
        for step in steps:
            later: Sequence[WorkflowStep] = runs[step.id].steps if step.id in runs else ()
            group_id = runs[step.id].group_id if step.id in runs else None
            if message := messages.get(step.id):
                later, group_id = steps_after(self._connections.app, message), head_of(message).group
            own_name = next((each.name for each in later if each.id == task_id), None)
            if is_end or own_name is not None or group_id == task_id:
                return step, own_name or (step.name if group_id == task_id else None)
        return None, None

    def _record(self, task_id: str) -> WorkflowRecord | None:
        try:
            record = self._connections.history().workflow_index().get(task_id)
        except ImproperlyConfigured:  # the history is optional
            return None
        if record is not None:
            self._catch_up([record])
        return record

    def _failed_in_broker(self, task_id: str, record: WorkflowRecord | None) -> Mapping[str, FailedMessage]:
        return find_failed_messages(self._connections, task_id, "" if record is None else record.end_id)

    def _failed_steps(
        self, task_id: str, record: WorkflowRecord | None, in_broker: Mapping[str, FailedMessage]
    ) -> Sequence[FailedStep]:
        """Return failed steps that may be in the workflow of a task, oldest first.

        Neither source has all: workers write the history in batches, and the broker does not keep every failure.
        """
        steps = {step_id: each.step for step_id, each in in_broker.items()}
        record = record or self._record_of_later_step(task_id)
        if record is not None:
            steps |= {event.id: _step(event, can_retry=False) for event in record.failed if event.name}
        return sorted(steps.values(), key=lambda step: step.failed_at)

    def _record_of_later_step(self, task_id: str) -> WorkflowRecord | None:
        """Return the record for a task with a random id in the middle of a failed workflow, which has none itself."""
        failed_runs = (run for run in self._connections.related_runs({task_id}) if run.state in FAILED_STATES)
        end_ids = {run.steps[-1].id for run in failed_runs if run.steps} - {task_id}
        return next(filter(None, map(self._record, end_ids)), None)

    def _catch_up(self, records: Sequence[WorkflowRecord]) -> Sequence[StepEvent]:
        """Add the outcomes that only the result store knows to these records, and return them as events.

        The history lacks the last runs of a killed worker, and those of workers that do not record it.
        """
        watched = [(record, task_id) for record in records for task_id in _awaited_ids(record)]
        stored = self._connections.records([task_id for _, task_id in watched])
        events: list[StepEvent] = []
        for (record, task_id), result in zip(watched, stored, strict=True):
            is_group = record.end_id in record.group_ids
            if result is None or result.state != SUCCESS:
                # A step that was retried may have left its old failure in the later ones.
                is_retried = any(event.state in {PENDING, RECEIVED} for event in record.steps.values())
                is_news = task_id == record.end_id and record.state == "open" and not is_retried
                if is_news and result is not None and result.state in FAILED_STATES:
                    place = WorkflowPlace(task_id)
                    events.append(StepEvent(record.updated_at, task_id, "", result.state, place, error=_UNRECORDED))
                    record.add(events[-1])
                continue
            is_last = self._is_group_done(record) if is_group else task_id == record.end_id
            if is_last or task_id in record.steps:
                # Not at the current time, so that a later failure of a task with the same id still counts.
                place = WorkflowPlace(record.end_id, role="last" if is_last else "step")
                events.append(StepEvent(record.updated_at, task_id, "", SUCCESS, place))
                record.add(events[-1])
        return events

    def _is_group_done(self, record: WorkflowRecord) -> bool:
        """Return whether all tasks up to the final group of a workflow have a successful result."""
        ids = [each for each in ids_before(record.end_id, EARLIER_IDS_MAX + 1) if each not in record.group_ids]
        return 0 < len(ids) <= EARLIER_IDS_MAX and all(
            result is not None and result.state == SUCCESS
            for some in batched(ids, 200)
            for result in self._connections.records(some)
        )


def record_retries(connections: Connections, messages: Iterable[Message], at: float) -> None:
    """Make the workflows of these failed steps open again. `at` is a POSIX time before they were retried."""
    events: list[StepEvent] = []
    for message in messages:
        head = head_of(message)
        if head.linked or head.group or head.parent_id:
            request = request_of(message, data_formats(connections.app))
            if place := place_of(head, request):
                events.append(StepEvent(at, head.id, head.shadow or head.task, PENDING, place, is_repeated=True))
    with suppress(CeleriacError):  # the history is optional, and the worker that receives the step records that too
        if events and connections.has_history():
            connections.history().workflow_index().add(events)


def _awaited_ids(record: WorkflowRecord) -> list[str]:
    """Return the tasks whose success would change the state of a workflow."""
    ids = [event.id for event in record.steps.values() if event.state != SUCCESS][:_DECODED_MAX]
    if not record.is_ended:
        ids += ids_before(record.end_id, 1) if record.end_id in record.group_ids else filter(None, [record.end_id])
    return list(dict.fromkeys(ids))


def _step(event: StepEvent, *, can_retry: bool) -> FailedStep:
    return FailedStep(event.id, event.name, event.state, event.error, event.at, can_retry)


def _summary(record: WorkflowRecord, kept: set[str]) -> WorkflowSummary:
    failed = record.failed
    return WorkflowSummary(
        id=record.end_id or record.last_id,
        name=" → ".join(dict.fromkeys(filter(None, (record.first_name, record.end_name)))),
        state="failed" if failed else "open",
        started_at=record.started_at,
        updated_at=record.updated_at,
        succeeded=record.succeeded,
        total=record.total,
        failed=[_step(event, can_retry=event.id in kept) for event in failed[:_LISTED_STEPS_MAX]],
        failed_count=len(failed),
    )
