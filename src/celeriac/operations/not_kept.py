"""The reasons why a task cannot be retried."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress

from celeriac.model.errors import CeleriacError
from celeriac.model.ids import created_at
from celeriac.model.iso import parse_iso
from celeriac.model.message import Record
from celeriac.model.states import FAILURE, REVOKED, SUCCESS
from celeriac.operations.connections import Connections
from celeriac.operations.tasks import TaskOperations
from celeriac.result.diagnosis import Reason
from celeriac.settings.adapters import failure_limits
from celeriac.wire.headers import aware

_SEARCHED_MAX = 3
"""With more ids than this, only their results are read. Each search asks the workers and reads the queues."""
_ENDED = {SUCCESS: "it has succeeded", REVOKED: "it was revoked", "IGNORED": "it has ended without a failure"}


def why_not_kept(connections: Connections, tasks: TaskOperations, ids: Sequence[str]) -> dict[str, str]:
    """Return a reason for each of these tasks, which are neither failures, dead letters nor parked."""
    reasons: dict[str, str] = {}
    for task_id, record in zip(ids, connections.records(ids), strict=True):
        if record is not None and record.state in _ENDED:
            reasons[task_id] = _ENDED[record.state]
        elif len(ids) > _SEARCHED_MAX:
            reasons[task_id] = "it is not kept; retry this id alone to learn why"
        else:
            reasons[task_id] = _reason(connections, task_id, record, tasks.why(task_id))
    return reasons


def _reason(connections: Connections, task_id: str, record: Record | None, why: Reason) -> str:
    if why.failed_id is not None:
        return f"it depends on the step {why.failed_id} of its workflow, which has not succeeded; retry that step"
    if why.kind not in {"finished", "not_found"}:
        return f"it is not a failure: {why.text}"
    runs = [run for run in connections.related_runs({task_id}) if run.id == task_id]
    state = record.state if record is not None else runs[-1].state if runs else None
    if state in _ENDED:
        return _ENDED[state]
    if connections.broker().failures is None:
        return f"it is not a dead letter, and the {connections.broker().facts.name} broker does not keep failures"
    name, ended_at = (runs[-1].name, runs[-1].ended_at) if runs else (None, None)
    error: object = None
    if record is not None:
        with suppress(CeleriacError, ValueError):  # the reason is then less exact
            meta = connections.decode_for_display(record)
            name, error = name or meta.name, meta.result
            ended_at = ended_at or aware(parse_iso(meta.date_done or "")).timestamp()
    expires_s = failure_limits(connections.app.conf).expires_s
    is_old = bool(expires_s) and (ended_at or created_at(task_id) or time.time()) + (expires_s or 0) < time.time()
    if state != FAILURE:
        unknown = "nothing is known about it: the id is wrong, or it has ended and its result is gone"
        return f"{unknown}; a failure of its age has expired (task_failure_expires_s)" if is_old else unknown
    return "its failure has expired (task_failure_expires_s)" if is_old else _why_left_out(connections, name, error)


def _why_left_out(connections: Connections, name: str | None, error: object) -> str:
    """Explain a recent failure that is not kept. Without the name of its task, all tasks are considered."""
    tasks = connections.app.load_tasks()
    known = tasks.get(name or "")
    for each in tasks.values() if known is None else [known]:
        if isinstance(error, each.throws):
            return f"it raised {type(error).__name__}, which is not kept because it is in `throws` of {each.name}"
    if not (connections.app.conf["task_keep_failures"] if known is None else known.policy.keep_failures):
        return "it has failed, but its failures are not kept (task_keep_failures, keep_failures)"
    return (
        "it has failed but is not kept: the failure was deleted, dropped for lack of room or not kept by its worker, "
        "or it comes from an earlier step of its workflow"
    )
