"""Finding the task whose retry a task or a workflow waits for.

Such a workflow has not failed, but an operator needs the same facts as if it had: the call, its arguments and its error.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from celeriac._core.model.message import Message
from celeriac._core.model.states import RETRY
from celeriac._features.durable.options import retries_of
from celeriac._features.durable.rules.admission import delay_s
from celeriac.operations.connections import Connections
from celeriac.operations.messages import describe_message, head_of
from celeriac.operations.state_words import MESSAGE_STATES, RUNNING
from celeriac.operations.task_state import Evidence, begun_journals, read_evidence
from celeriac.operations.tasks.details import TaskDetails, TaskOperations
from celeriac.operations.tasks.result_text import result_text
from celeriac.operations.timeline.frames import application_frames
from celeriac.operations.timeline.members import MemberTask
from celeriac.operations.timeline.model import Failure
from celeriac.operations.workflows.calls import find_retried_member
from celeriac.operations.workflows.canvases import Canvases

_STEPS_MAX = 3
"""How many unfinished steps of a canvas are examined. Each costs a search."""
_UNKNOWN_ERROR = "The error is not known, because the result is not stored and the task history does not have it."


class RetryFinder:
    """Finds one retry. `arguments_of` returns the arguments of a task as text, or None if they are not known."""

    def __init__(
        self,
        connections: Connections,
        tasks: TaskOperations,
        canvases: Canvases,
        arguments_of: Callable[[MemberTask], str | None],
    ) -> None:
        self._connections = connections
        self._tasks = tasks
        self._canvases = canvases
        self._arguments_of = arguments_of

    def retry_for(self, task: TaskDetails) -> Failure | None:
        """Return the last error of an unfinished task, of a member that it waits for, or of an earlier step, if any."""
        if task.why.kind not in {"group", "earlier_step"}:
            return self._own_retry(task)

        steps = (self._tasks.describe(step_id) for step_id in self._unfinished_steps(task)[:_STEPS_MAX])
        return next(filter(None, map(self._own_retry, steps)), None)

    def _unfinished_steps(self, task: TaskDetails) -> list[str]:
        """Return the tasks that may keep a later step or a group waiting for a retry, the likeliest first."""
        nodes = self._canvases.graph(task.id).nodes
        delayed_ids = [node.id for node in nodes if node.state in {RETRY, MESSAGE_STATES["delayed"]}]
        durable_ids = begun_journals(self._connections.app, [node.id for node in nodes if node.state == RUNNING])
        found_ids = [] if task.why.message is None else [task.why.message.id]
        return [*dict.fromkeys([*found_ids, *delayed_ids, *durable_ids])]

    def _own_retry(self, task: TaskDetails) -> Failure | None:
        """Return the last error of a task that has been sent, or of a member that it waits for."""
        why = task.why
        if why.member_id is None:
            is_own = why.message is not None and why.message.id == task.id
            return self._retry_of(task.id, why.message if is_own else None)

        journal = read_evidence(self._connections, task.id).journal
        member = None if journal is None else find_retried_member(self._connections, journal)
        if member is None:  # without results, the member's message still shows a retry
            steps = [task.journal.wait.name] if task.journal and task.journal.wait else []
            return self._retry_of(why.member_id, why.member_message, steps)

        is_found = why.member_id == member.record.id  # a member of a nested call is not
        found_message = why.member_message if is_found else self._tasks.why(member.record.id).message
        retry = self._retry_of(member.record.id, found_message, member.steps, first_message=member.message)
        return retry and replace(retry, other_count=member.other_count)

    def _retry_of(
        self, task_id: str, message: Message | None, steps: Sequence[str] = (), first_message: Message | None = None
    ) -> Failure | None:
        """Describe the last error of a task, or return None if it is not being retried.

        `message` is the one that waits or runs now. `first_message` only gives the call if that one was not found.
        """
        evidence = read_evidence(self._connections, task_id)
        record = evidence.record
        has_stored_error = record is not None and record.state == RETRY
        step_name, retries = _retries_of(evidence, message)
        if not (has_stored_error or retries):
            return None

        task = self._task_of(task_id, evidence, message or first_message)
        attempt = retries + 1 if retries else None
        return Failure(
            error=task.text or _UNKNOWN_ERROR,
            at=task.ended_at,
            task_id=task_id,
            task=task.name,
            arguments=self._arguments_of(task),
            steps=[*steps, step_name] if step_name else steps,
            frames=application_frames(task.traceback or "", task.name),
            traceback=task.traceback,
            attempt=attempt,
            attempts_max=None if step_name else self._attempts_max(task.name, attempt),
            backoff_queue=self._backoff_queue(evidence, message),
        )

    def _backoff_queue(self, evidence: Evidence, message: Message | None) -> str:
        """Return `Failure.backoff_queue`."""
        if self._connections.broker().backlog is None:
            return ""

        now = self._connections.app._celeriac.times.wall()
        journal = evidence.journal
        if journal is not None and journal.wait is not None:
            is_delayed = journal.wait.kind == "retry" and delay_s(journal, journal.wait, now) > 0
            message = message or journal.wait.messages[0]
        else:
            is_delayed = message is not None and (message.eta_at or 0.0) > now
        return message.queue if message is not None and is_delayed else ""

    def _task_of(self, task_id: str, evidence: Evidence, message: Message | None) -> MemberTask:
        task = MemberTask(task_id)
        if evidence.last_run is not None and evidence.last_run.state == RETRY:
            task.add_run(evidence.last_run)

        if evidence.record is not None and evidence.record.state == RETRY:
            result = result_text(self._connections, evidence.record)
            task.text = result.text or task.text
            task.traceback = result.traceback or task.traceback

        wait = None if evidence.journal is None else evidence.journal.wait
        if message is None and wait is not None:
            message = wait.messages[0]
        if message is not None:
            call = describe_message(self._connections.app, message)
            task.name = call.task
            task.args = call.args
            task.kwargs = call.kwargs
        return task

    def _attempts_max(self, name: str, attempt: int | None) -> int | None:
        """Return the attempts that a task declares. A call of `retry`, or an operator, may have allowed more than those."""
        task: Any = self._connections.app._celeriac.load_tasks().get(name)
        max_retries = None if task is None else retries_of(task, {}).max_retries
        if attempt is None or max_retries is None or attempt > max_retries + 1:
            return None
        return max_retries + 1


def _retries_of(evidence: Evidence, message: Message | None) -> tuple[str, int]:
    """Return the step of a durable task that waits for its retry, or "", and the number of that retry, or 0."""
    journal = evidence.journal
    wait = None if journal is None else journal.wait
    if journal is not None and wait is not None:
        if wait.kind != "retry":
            return "", 0
        progress = journal.open_steps.get(wait.key)
        return ("", head_of(wait.messages[0]).retries) if progress is None else (wait.key, progress.retries)

    if message is not None:
        return "", head_of(message).retries
    run = evidence.last_run
    return "", run.retries + 1 if run is not None and run.state == RETRY else 0
