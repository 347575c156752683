"""Calls that are sent on behalf of another task: `map`, `starmap`, `chunks` and the option `route_name`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from celeriac.client.options import explicit_option, resolve_options_by_name
from celeriac.client.protocols import AppLike, TaskLike
from celeriac.core.options import ADDRESS, override_route
from celeriac.model.tolerance import warn_no_effect

_ADDRESS = ADDRESS | {"exchange_type"}
_LIMITS = ("rate_limit", "max_concurrency", "limits", "ordered_by", "time_limit", "soft_time_limit")
_OF_MESSAGES = (*_LIMITS, "autoretry_for", "unique_for", "debounce")
"""The task options that apply only to a call with a message of its own."""


def map_options(
    app: AppLike, map_name: str, kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return the options that send a map to the queue of its task, and warn of what does not hold for the items.

    A route that names the map itself, such as ``celery.starmap``, comes first, as it does for Celery's chunks.
    """
    signature = kwargs.get("task")
    name = signature.get("task") if isinstance(signature, Mapping) else None
    if not isinstance(name, str):
        return options
    if (task := app.tasks.get(name)) is not None:
        _warn_of_unused_options(task)
    if map_name in resolve_options_by_name(app, map_name).send.router.exact_names():
        return options
    try:
        return routed_as(app, name, (), {}, options)
    except Exception as error:  # noqa: BLE001 - a router function may need the arguments of a single call
        if not _ADDRESS.intersection(options):
            warn_no_effect(
                f"{name}: map, starmap and chunks ask task_routes without arguments, which raised {error!r}, so the "
                "task's route has no effect; name the queue with .set(queue=...)"
            )
        return options


def routed_as(
    app: AppLike, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return the options with the destination of the task `name`, unless they have one of their own."""
    send = resolve_options_by_name(app, name).send
    chosen = override_route(send.options, send.routed(args, kwargs, {}, app.tasks.get(name)))
    return override_route({key: value for key, value in chosen.items() if key in _ADDRESS}, options)


def _warn_of_unused_options(task: TaskLike) -> None:
    unused = [name for name in _OF_MESSAGES if explicit_option(task, name)]
    if explicit_option(task, "acks_late") is False and task.app.conf["task_acks_late"] is not False:
        unused.append("acks_late=False")
    if unused:
        warn_no_effect(
            f"{task.name}: map, starmap and chunks call the task as a function, without its {', '.join(unused)}; "
            "if the items need that, send a group"
        )
