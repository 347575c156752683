"""Sending a task by name, without its code."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from celeriac.client.blocking import blocking_detector
from celeriac.client.calls import make_call, record_child
from celeriac.client.options import resolve_options_by_name
from celeriac.model.errors import AlwaysEagerIgnored
from celeriac.model.ids import as_text
from celeriac.result import AsyncResult

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac


def send_by_name(
    app: Celeriac,
    name: str,
    args: Sequence[Any] | None,
    kwargs: Mapping[str, Any] | None,
    options: dict[str, Any],
) -> AsyncResult[Any]:
    """Send the task `name`. If it is registered in this app, its options are used as defaults."""
    if app.conf["task_always_eager"]:
        warnings.warn(
            "task_always_eager has no effect on send_task; the task is sent to the broker",
            AlwaysEagerIgnored,
            stacklevel=3,
        )
    if args is not None and not isinstance(args, (tuple, list)):
        raise TypeError(f"args of {name} must be a list or tuple, not {args!r}")
    if kwargs is not None and not isinstance(kwargs, Mapping):
        raise TypeError(f"kwargs of {name} must be a mapping, not {kwargs!r}")
    if blocking_detector.is_on:
        blocking_detector.warn("calls of send_task()", "await asend_task()")
    if "task_id" in options:
        options["task_id"] = as_text(options["task_id"])
    resolved = resolve_options_by_name(app, name)
    message, retries, result = make_call(app, resolved, args or (), kwargs or {}, options, app.tasks.get(name))
    app.sender.send(message, retries)
    record_child(result, resolved, options)
    return result
