"""The data of the pages about the whole cluster: overview, queues, workers, schedules and dead letters."""

from __future__ import annotations

import time
from collections import Counter
from contextlib import suppress
from typing import Any

import celeriac
from celeriac.app.dead_letters import DeadLetterFilter, select_dead_letters
from celeriac.beat import EntryInfo
from celeriac.console.cluster import Cluster
from celeriac.console.params import ActivityParams, DeadLetterParams, MessagesParams, NoParams
from celeriac.console.tasks import describe_message, describe_progress
from celeriac.core.options import with_reprs
from celeriac.history import Activity
from celeriac.model.errors import CeleriacError
from celeriac.model.urls import mask_url
from celeriac.schedules.text import describe_schedule
from celeriac.wire.saferepr import saferepr

_PERIODS = {"5m": (5, 60), "1h": (60, 60), "24h": (3600, 24), "7d": (3600, 168)}
"""The seconds of one point, and the number of points."""
_RUNNING_SHOWN_MAX = 100
"""For each worker."""
_NEXT_RUNS = 3


def describe_app(cluster: Cluster) -> dict[str, Any]:
    """Return what the pages need to know about the app and its broker. It connects to nothing."""
    app = cluster.app
    facts = app.make_broker().facts
    return {
        "app": app.main or "app",
        "version": celeriac.__version__,
        "broker": facts.name,
        "broker_url": mask_url(facts.store_id.partition("#")[0]),
        "can_pause": facts.pauses,
        "can_peek": facts.admin_sees_all and facts.peeks,
        "task_names": sorted(name for name in app.tasks if not name.startswith(("celery.", "celeriac."))),
    }


def activity(cluster: Cluster, params: ActivityParams) -> dict[str, Any]:
    """Return the points of the charts, oldest first, and the totals of each task name in the same period."""
    step_s, count = _PERIODS[params.period]
    now = time.time()
    first_at = int(now // step_s - count + 1) * step_s
    found = cluster.app.history.activity(step_s, first_at)
    total, points = Activity(), []
    for at in range(first_at, first_at + count * step_s, step_s):
        part = found.get(at) or Activity()
        total.add(part)
        runs: Counter[str] = sum(map(Counter, part.runs.values()), Counter())
        points.append({"at": at, "runs": dict(runs), "waiting": sum(part.waiting.values()) if part.waiting else None})
    names = sorted(total.runs, key=lambda name: (-sum(total.runs[name].values()), name))
    return {
        "now": now,
        "step_s": step_s,
        "points": points,
        "tasks": [
            {"name": name, "runs": total.runs[name], "runtime_s": total.runtime_s.get(name, 0)} for name in names
        ],
        "has_history": bool(names or cluster.app.history.search(limit=1).runs),
    }


def queues(cluster: Cluster, params: NoParams) -> dict[str, Any]:  # noqa: ARG001 - refuses parameters
    """Return the message counts of each queue."""
    cluster.sample_depths()  # a mounted console has no lifespan, so it samples while a page is open
    return {"queues": cluster.depths(), "now": time.time()}


def messages(cluster: Cluster, params: MessagesParams) -> dict[str, Any]:
    """Return the next messages of a queue."""
    facts = cluster.app.producer.broker().facts
    if not facts.admin_sees_all:  # on RabbitMQ, looking at a message would mark it as redelivered
        raise NotImplementedError(f"the messages in a queue of the {facts.name} broker cannot be listed")
    views = cluster.admin().peek(params.queue, params.limit, params.state)
    return {"messages": [{**describe_message(view.message), "due_at": view.due_at} for view in views]}


def workers(cluster: Cluster, params: NoParams) -> dict[str, Any]:  # noqa: ARG001 - refuses parameters
    """Return the workers that answer, Celery's too, with the tasks that they run."""
    found, running = [], cluster.running()
    for node, stats in sorted(cluster.answers("stats").items()):
        if not isinstance(stats, dict) or "pool" not in stats:
            continue
        own = sorted((task for task in running if task.get("hostname") == node), key=lambda t: t.get("time_start") or 0)
        shown = own[:_RUNNING_SHOWN_MAX]
        records = cluster.records([str(task.get("id")) for task in shown])
        found.append(
            {
                "name": node,
                "pid": stats.get("pid"),
                "uptime_s": stats.get("uptime"),
                "pool": str(stats["pool"].get("implementation", "")).rpartition(":")[2],
                "slots": stats["pool"].get("max-concurrency"),
                "busy": len(own),
                "reserved": stats.get("reserved"),
                "processed": sum((stats.get("total") or {}).values()),
                "queues": stats.get("queues") or _queues_of(cluster, node),
                "running": [
                    {**_describe_running(task), "progress": describe_progress(cluster, record)}
                    for task, record in zip(shown, records, strict=True)
                ],
            }
        )
    return {"workers": found}


def _queues_of(cluster: Cluster, node: str) -> list[str]:
    answer = cluster.answers("active_queues").get(node)
    return [queue.get("name") for queue in answer] if isinstance(answer, list) else []


def _describe_running(task: dict[str, Any]) -> dict[str, Any]:
    texts = {key: task.get(key, "") for key in ("id", "name", "args", "kwargs")}
    return {
        **{key: value if isinstance(value, str) else saferepr(value) for key, value in texts.items()},
        "queue": (task.get("delivery_info") or {}).get("routing_key"),
        "started_at": task.get("time_start"),
    }


def schedules(cluster: Cluster, params: NoParams) -> dict[str, Any]:  # noqa: ARG001 - refuses parameters
    """Return the periodic tasks with their next runs."""
    return {
        "schedules": [_describe_entry(cluster, info) for info in cluster.app.schedules.list()],
        "scheduler": cluster.app.conf["beat_scheduler"] and str(cluster.app.conf["beat_scheduler"]),
    }


def _describe_entry(cluster: Cluster, info: EntryInfo) -> dict[str, Any]:
    data: dict[str, Any] = {"name": info.name, "source": info.source, "error": info.error, "next_runs_at": []}
    if info.entry is None:
        return data
    if info.entry.enabled:
        with suppress(CeleriacError):  # it was removed or changed meanwhile
            data["next_runs_at"] = [at.timestamp() for at in cluster.app.schedules.next(info.name, _NEXT_RUNS)]
    arguments = {"args": saferepr(tuple(info.entry.args)), "kwargs": saferepr(dict(info.entry.kwargs))}
    shown = with_reprs({**arguments, "options": info.entry.options})
    return {
        **data,
        "task": info.entry.task,
        "args": shown["args"],
        "kwargs": shown["kwargs"],
        "schedule": describe_schedule(info.entry.schedule),
        "paused": not info.entry.enabled,
        "last_run_at": info.last_run_at and info.last_run_at.timestamp(),
        "last_task_id": info.last_task_id,
        "runs": info.total_run_count,
    }


def dead_letters(cluster: Cluster, params: DeadLetterParams) -> dict[str, Any]:
    """Return the newest dead letters that match, including parked messages."""
    found = select_dead_letters(cluster.admin(), DeadLetterFilter(params.queue, None, params.text), params.limit + 1)
    return {
        "letters": [
            {
                **describe_message(each.message),
                "reason": each.reason,
                "buried_at": each.buried_at,
                "parked": each.parked,
            }
            for each in found[: params.limit]
        ],
        "has_more": len(found) > params.limit,
    }
