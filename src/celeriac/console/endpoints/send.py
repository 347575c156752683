"""Sending of a registered task."""

from __future__ import annotations

from typing import Any

from celeriac._core.model.errors import InvalidArgument, NotFound
from celeriac._core.model.marks.internal_tasks import BUILT_IN_PREFIXES
from celeriac._core.rules.options import did_you_mean
from celeriac.console.cluster import Cluster
from celeriac.console.endpoint import Name, action
from celeriac.console.typed import parse_json

_ARGS_EXAMPLE = '[1, "two"]'
_KWARGS_EXAMPLE = '{"three": 3}'


@action("task/send", typed=["name", "queue"])
def send(
    cluster: Cluster, name: Name, args_json: str = "", kwargs_json: str = "", queue: Name | None = None
) -> dict[str, Any]:
    """Send one of the app's own tasks, and return its id. A `warning` says if its queue was not known."""
    own_names = [each for each in cluster.app.tasks if not each.startswith(BUILT_IN_PREFIXES)]
    if name not in own_names:
        raise NotFound("name", f"the app has no task named {name[:100]!r}{did_you_mean(name, own_names)}")

    args = parse_json("args", args_json, example=_ARGS_EXAMPLE)
    if not isinstance(args, list | None):
        raise InvalidArgument("args", f"expected a list, as in {_ARGS_EXAMPLE}")
    kwargs = parse_json("kwargs", kwargs_json, example=_KWARGS_EXAMPLE)
    if not isinstance(kwargs, dict | None):
        raise InvalidArgument("kwargs", f"expected an object, as in {_KWARGS_EXAMPLE}")

    # This comes first, because sending creates the queue.
    warning = "" if queue is None else cluster.operations.queues.name_warning(queue)

    try:
        result = cluster.app.tasks[name].apply_async(tuple(args or ()), kwargs or {}, queue=queue)
    except (TypeError, ValueError) as exc:
        raise InvalidArgument("args", str(exc)) from exc
    return {"id": result.id, "warning": warning}
