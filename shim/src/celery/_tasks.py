"""The methods of Celery's `Task` that exist only for programs and packages that extend it."""

from __future__ import annotations

from typing import Any

from celeriac import Task
from celeriac.model.message import strip_broker_headers
from celery._state import RequestStack

_SAME_NAME = (
    "root_id", "parent_id", "group_index", "shadow", "chord", "chain", "expires", "reply_to", "retries",
    "replaced_task_nesting", "stamped_headers",
)  # fmt: skip


def install() -> None:
    """Add the methods to `Task`. Idempotent."""
    Task._get_app = lambda self: self.app  # noqa: SLF001 - Celery's name
    Task.request_stack = property(RequestStack)
    Task.signature_from_request = Task.subtask_from_request = signature_from_request


def signature_from_request(
    self: Any, request: Any = None, args: Any = None, kwargs: Any = None, queue: Any = None, **extra: Any
) -> Any:
    """Return a signature that repeats a request, by default the current one, with its id and place in its workflow."""
    request = self.request if request is None else request
    delivery = request.delivery_info or {}
    options = {name: request.get(name) for name in _SAME_NAME} | (request.stamps or {})
    options["time_limit"], options["soft_time_limit"] = request.timelimit or (None, None)
    options.update(task_id=request.id, group_id=request.group, link=request.callbacks, link_error=request.errbacks)
    options.update(queue=queue or delivery.get("routing_key"), priority=delivery.get("priority"))
    options["headers"] = strip_broker_headers(request.headers or {})
    given = {name: value for name, value in options.items() if value is not None}
    args, kwargs = request.args if args is None else args, request.kwargs if kwargs is None else kwargs
    return self.signature(args, kwargs, {**given, **extra})
