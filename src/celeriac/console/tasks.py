"""The data of the task list and of a task's page. Task data leaves this module only as bounded text."""

from __future__ import annotations

from traceback import format_exception_only
from typing import Any

from msgspec.structs import asdict

from celeriac.console.cluster import Cluster
from celeriac.console.params import RunsParams, TaskParams
from celeriac.history import TaskRun
from celeriac.history.runs import CAUSE_TEXTS
from celeriac.model.errors import CeleriacError, ImproperlyConfigured
from celeriac.model.history import attempt_of, cause_of
from celeriac.model.message import Head, Message, Record
from celeriac.model.progress import progress_of
from celeriac.model.states import PENDING, READY_STATES
from celeriac.result.diagnosis import DATA_FORMATS, Reason, steps_after, why
from celeriac.web.status import decode_without_pickle
from celeriac.wire.protocol2 import decode_head
from celeriac.wire.records import ResultMeta
from celeriac.wire.saferepr import saferepr

_LISTED_CHARS_MAX = 300
_TEXT_CHARS_MAX = 20_000
_RESULT_DEPTH_MAX = 8
_RUNS_MAX = 100

_STATES = {
    "running": "RUNNING",
    "reserved": "RESERVED",
    "not_due": "SCHEDULED",
    "unknown_task": "PARKED",
    "dead_letter": "DEAD",
    "earlier_step": PENDING,
}
"""The state to show for a task whose message was found, by the kind of reason. The others are QUEUED."""


def head_of(message: Message) -> Head:
    """Return the head of a message, or only its id and name if it cannot be read safely."""
    try:
        return decode_head(message, DATA_FORMATS)
    except CeleriacError:
        return Head(message.id, message.task)


def describe_message(message: Message, chars_max: int = _LISTED_CHARS_MAX) -> dict[str, Any]:
    """Return the id, name, queue and arguments of a message. The arguments are the sender's `repr`."""
    head = head_of(message)
    return {
        "id": message.id,
        "name": head.shadow or head.task,
        "queue": message.queue,
        "args": head.argsrepr[:chars_max],
        "kwargs": head.kwargsrepr[:chars_max],
        "retries": head.retries,
        "parent_id": head.parent_id,
    }


def _decode(cluster: Cluster, record: Record) -> ResultMeta | None:
    try:
        return decode_without_pickle(cluster.app, record)
    except CeleriacError:
        return None


def describe_progress(cluster: Cluster, record: Record | None) -> dict[str, Any] | None:
    """Return the progress that an unfinished task has reported, if any."""
    meta = None if record is None or record.state in READY_STATES else _decode(cluster, record)
    progress = None if meta is None else progress_of(meta.result)
    return None if progress is None else progress.as_meta()


def runs(cluster: Cluster, params: RunsParams) -> dict[str, Any]:
    """Return a page of the task history."""
    page = cluster.app.history.search(**asdict(params))
    return {"runs": [_describe_run(run, _LISTED_CHARS_MAX) for run in page.runs], "next_before_at": page.next_before_at}


def _describe_run(run: TaskRun, chars_max: int) -> dict[str, Any]:
    texts = {"args": run.args, "kwargs": run.kwargs, "outcome": run.outcome or ""}
    same = ("id", "name", "state", "queue", "worker", "ended_at", "runtime_s", "retries", "parent_id")
    return {name: getattr(run, name) for name in same} | {name: text[:chars_max] for name, text in texts.items()}


def recorded_runs(cluster: Cluster, ids: set[str]) -> list[TaskRun]:
    """Return `TaskHistory.related`, or nothing if the app has no store for a history."""
    try:
        return cluster.app.history.related(ids)
    except ImproperlyConfigured:
        return []


def task(cluster: Cluster, params: TaskParams) -> dict[str, Any]:
    """Return all that the broker, the workers, the result store and the history know about a task."""
    reason = why(cluster.app, params.id, cluster.results)
    (record,) = cluster.records([params.id])
    attempts = [run for run in recorded_runs(cluster, {params.id}) if run.id == params.id]
    call: dict[str, Any] = {"id": params.id}
    if reason.message is not None and reason.message.id == params.id:
        call = describe_message(reason.message, _TEXT_CHARS_MAX)
    elif attempts:
        call = _describe_run(attempts[-1], _TEXT_CHARS_MAX)
    elif reason.message is not None:
        call["name"] = next(
            (step.name for step in steps_after(cluster.app, reason.message) if step.id == params.id), None
        )
    return {
        **{name: call.get(name) for name in ("id", "name", "queue", "args", "kwargs", "parent_id")},
        "state": _state(reason, record, attempts),
        "why": {"kind": reason.kind, "text": reason.sentence, "task_id": reason.message and reason.message.id},
        "progress": describe_progress(cluster, record),
        "result": _describe_result(cluster, record),
        "attempts": [
            {
                **_describe_run(run, _TEXT_CHARS_MAX),
                "number": number,
                "traceback": run.traceback,
                "earlier_starts": attempt_of(run.starts) - 1,
                "earlier_cause": CAUSE_TEXTS.get(cause_of(run.starts)),
            }
            for number, run in list(enumerate(attempts, 1))[-_RUNS_MAX:]
        ],
    }


def _state(reason: Reason, record: Record | None, attempts: list[TaskRun]) -> str:
    if reason.message is not None or reason.kind == "running":
        return _STATES.get(reason.kind, "QUEUED")
    return record.state if record is not None else attempts[-1].state if attempts else PENDING


def _describe_result(cluster: Cluster, record: Record | None) -> dict[str, Any] | None:
    if record is None:
        return None
    meta = _decode(cluster, record)
    if meta is None:
        return {"state": record.state, "text": None, "traceback": None, "content_type": record.content_type}
    text = saferepr(meta.result, _TEXT_CHARS_MAX, _RESULT_DEPTH_MAX)
    if isinstance(meta.result, BaseException):
        text = "".join(format_exception_only(meta.result)).strip()[:_TEXT_CHARS_MAX]
    return {
        "state": meta.status,
        "text": text,
        "traceback": meta.traceback and str(meta.traceback)[-_TEXT_CHARS_MAX:],
    }
