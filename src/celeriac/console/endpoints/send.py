"""Sending of a registered task."""

from __future__ import annotations

from typing import Any

from celeriac._core.model.errors import InvalidArgument, NotFound
from celeriac._core.model.marks.internal_tasks import BUILT_IN_PREFIXES
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Name, action


@action("task/send")
def send(
    cluster: Cluster,
    name: Name,
    args: tuple[Any, ...] = (),
    kwargs: dict[str, Any] | None = None,
    queue: Name | None = None,
) -> dict[str, Any]:
    """Send one of the app's own tasks, and return its id."""
    task = None if name.startswith(BUILT_IN_PREFIXES) else cluster.app.tasks.get(name)
    if task is None:
        raise NotFound("name", f"the app has no task named {name[:100]!r}")
    try:
        return {"id": task.apply_async(args, kwargs or {}, queue=queue).id}
    except (TypeError, ValueError) as exc:
        raise InvalidArgument("args", str(exc)) from exc
