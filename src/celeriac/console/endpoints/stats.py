"""The wait, run time, CPU time and memory of tasks."""

from __future__ import annotations

from typing import Any

from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Name, query
from celeriac.operations import TaskStats
from celeriac.operations.monitoring.activity import Period
from celeriac.operations.monitoring.stats import SortOrder


@query("stats")
def stats(cluster: Cluster, period: Period = "1h", sort: SortOrder = "time") -> dict[str, Any]:
    """Return the totals of each task."""
    return {"tasks": cluster.task_stats[period, sort].get()}


@query("stats/task")
def task_stats(
    cluster: Cluster, name: Name, period: Period = "1h", value: Name | None = None, sort: SortOrder = "p95"
) -> TaskStats:
    """Return a task's runs over time and by value."""
    return cluster.operations.stats.get(name, period, value=value, sort=sort)


@query("stats/outliers")
def outliers(cluster: Cluster, period: Period = "1h") -> dict[str, Any]:
    """Return the slow values, and the tasks that keep memory."""
    return {"outliers": cluster.outliers[period].get()}
