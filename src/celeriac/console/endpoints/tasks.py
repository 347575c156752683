"""The task history and the page of a task. Task data leaves this module only as bounded text."""

from __future__ import annotations

from typing import Any, Literal

from msgspec.structs import asdict

from celeriac._core.monitoring.history import TaskRun
from celeriac.console.as_data import LISTED_CHARS_MAX, progress_to_dict
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Limit, Name, Time, action, query
from celeriac.operations import TaskStack
from celeriac.operations.tasks import TEXT_CHARS_MAX

# ruff: noqa: A002 - `id` is a key of the request

_ATTEMPTS_MAX = 100


@query("runs")
def runs(
    cluster: Cluster,
    name: Name | None = None,
    state: Literal["SUCCESS", "FAILURE", "RETRY", "REVOKED", "IGNORED", "INTERRUPTED", "SUSPENDED"] | None = None,
    queue: Name | None = None,
    worker: Name | None = None,
    release: Name | None = None,
    since_at: Time | None = None,
    before_at: Time | None = None,
    text: Name | None = None,
    limit: Limit = 50,
) -> dict[str, Any]:
    """Return a page of the task history."""
    page = cluster.app._celeriac.history.search(
        name=name,
        state=state,
        queue=queue,
        worker=worker,
        release=release,
        since_at=since_at,
        before_at=before_at,
        text=text,
        limit=limit,
    )
    return {
        "runs": [_run_to_dict(run, LISTED_CHARS_MAX) for run in page.runs],
        "next_before_at": page.next_before_at,
        "kept_ids": _kept_ids(cluster, [run.id for run in page.runs if run.state == "FAILURE"]),
        "has_history": bool(page.runs) or cluster.app._celeriac.history.has_runs(),
    }


@query("task")
def task(cluster: Cluster, id: Name) -> dict[str, Any]:
    """Return all that is known about a task."""
    found = cluster.operations.tasks.describe(id)
    why = found.why
    other_id = why.failed_id or why.first_id or (why.message and why.message.id)
    return {
        "id": found.id,
        "name": found.name,
        "queue": found.queue,
        "args": found.args and found.args[:TEXT_CHARS_MAX],
        "kwargs": found.kwargs and found.kwargs[:TEXT_CHARS_MAX],
        "parent_id": found.parent_id,
        "state": found.state,
        "why": {"kind": why.kind, "text": why.sentence, "task_id": other_id},
        "progress": progress_to_dict(found.progress),
        "is_kept": bool(_kept_ids(cluster, [id])),
        "result": found.result,
        "sent_at": found.sent_at,
        "journal": found.journal,
        "running": found.running and found.running.as_dict(),
        "attempts": [
            {
                **_run_to_dict(attempt.run, TEXT_CHARS_MAX),
                "number": attempt.number,
                "traceback": attempt.run.traceback,
                "started_at": attempt.run.started_at,
                "pid": attempt.run.pid,
                "wait_s": attempt.run.wait_s,
                "cpu_s": attempt.run.cpu_s,
                "memory_growth_bytes": attempt.run.memory_growth_bytes,
                "log": list(map(asdict, attempt.run.log)),
                "earlier_starts": attempt.earlier_starts,
                "earlier_cause": attempt.earlier_cause,
            }
            for attempt in found.attempts[-_ATTEMPTS_MAX:]
        ],
    }


@query("task/stack")
def stack(cluster: Cluster, id: Name) -> TaskStack:
    """Return where a running task is now."""
    return cluster.operations.tasks.stack(id)


@action("task/revoke")
def revoke(cluster: Cluster, id: Name, terminate: bool = False) -> dict[str, bool] | None:
    """Revoke a task, and with `terminate` also stop it if it is running."""
    if terminate:
        return {"terminated": not cluster.operations.tasks.terminate(id)}
    cluster.operations.tasks.revoke(id)
    return None


@action("task/terminate-and-keep")
def terminate_and_keep(cluster: Cluster, id: Name) -> None:
    """Stop a running task, and keep it for a retry."""
    cluster.operations.tasks.terminate_and_keep(id)


@action("task/notify")
def notify(cluster: Cluster, id: Name, name: Name, value: Any = None, key: Name | None = None) -> dict[str, bool]:
    """Send an event to a durable task. A repeated `key` is not accepted."""
    return {"accepted": cluster.operations.tasks.notify(id, name, value, key=key)}


def _kept_ids(cluster: Cluster, ids: list[str]) -> list[str]:
    """Return the ids that can be retried. A broker without an index is not searched on each refresh."""
    if not ids or not cluster.operations.servers.keeps_failures():
        return []
    return [each.message.id for each in cluster.operations.failures.find_many(ids)]


def _run_to_dict(run: TaskRun, chars_max: int) -> dict[str, Any]:
    texts = {"args": run.args, "kwargs": run.kwargs, "outcome": run.outcome or ""}
    same = ("id", "name", "state", "queue", "worker", "release", "ended_at", "runtime_s", "retries", "parent_id")
    return {name: getattr(run, name) for name in same} | {name: text[:chars_max] for name, text in texts.items()}
