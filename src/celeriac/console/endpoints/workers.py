"""The workers that are online."""

from __future__ import annotations

from typing import Any

from celeriac.console.as_data import progress_to_dict
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import query
from celeriac.operations import ActiveTask
from celeriac.operations.workers import PROGRESS_READS_MAX


@query("workers")
def workers(cluster: Cluster) -> dict[str, Any]:
    """Return the workers that answer, Celery's too, with the first tasks that they run."""
    found, running = [], cluster.running.get()
    for worker in cluster.workers.get():
        own = [task for task in running if task.worker == worker.name]
        found.append(
            {
                "name": worker.name,
                "pid": worker.pid,
                "uptime_s": worker.uptime_s,
                "pool": worker.pool,
                "slots": worker.concurrency,
                "busy": len(own),
                "reserved": worker.reserved,
                "processed": worker.done,
                "queues": worker.queues,
                "running": [_task_to_dict(task) for task in own[:PROGRESS_READS_MAX]],
            }
        )
    return {"workers": found}


def _task_to_dict(task: ActiveTask) -> dict[str, Any]:
    same = ("id", "name", "args", "kwargs", "queue", "started_at")
    return {**{name: getattr(task, name) for name in same}, "progress": progress_to_dict(task.progress)}
