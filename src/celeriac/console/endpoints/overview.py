"""The warnings and the charts of the overview."""

from __future__ import annotations

from typing import Any

from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import query
from celeriac.operations import ActivityReport
from celeriac.operations.monitoring.activity import Period


@query("activity")
def activity(cluster: Cluster, period: Period = "5m") -> ActivityReport:
    """Return the points of the charts, and the totals of each task name in the same period."""
    return cluster.operations.activity.report(period)


@query("warnings")
def warnings(cluster: Cluster) -> dict[str, Any]:
    """Return what is wrong now."""
    return {"warnings": cluster.warnings.get()}
