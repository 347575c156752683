"""Calls that are sent on behalf of another task: `map`, `starmap`, `chunks` and the option `route_name`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from celeriac.client.declaration import explicit_option
from celeriac.client.options import resolve_options_by_name
from celeriac.client.protocols import AppLike, TaskLike
from celeriac.core.options import ADDRESS, override_route
from celeriac.model.canvas import Leaf, apply_partial
from celeriac.model.tolerance import warn_no_effect
from celeriac.wire.signatures import node_of

_ADDRESS = ADDRESS | {"exchange_type"}
ROUTE_OPTIONS = _ADDRESS | {"priority"}
_ARRAYS = (list, tuple)
_LIMITS = ("rate_limit", "max_concurrency", "limits", "ordered_by", "time_limit", "soft_time_limit")
_OF_MESSAGES = (*_LIMITS, "autoretry_for", "unique_for", "debounce")
"""The task options that apply only to a call with a message of its own."""


def map_options(
    app: AppLike, map_name: str, kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return the options that send a map to the queue of its task, and warn of what does not hold for the items.

    A route for the map itself, such as ``celery.starmap`` or ``celery.*``, comes first, as it does for Celery's chunks.
    """
    signature = kwargs.get("task")
    name = signature.get("task") if isinstance(signature, Mapping) else None
    if not isinstance(name, str):
        return options
    if (task := app.tasks.get(name)) is not None:
        _warn_of_unused_options(task)
    router = resolve_options_by_name(app, map_name).send.router
    if router.singles_out(map_name, name):
        return options
    try:
        calls = [] if router.is_static else calls_of_map(map_name, kwargs)
        routes = [routed_as(app, name, call.args, call.kwargs, options) for call in calls]
        first = routes[0] if routes else routed_as(app, name, (), {}, options)
    except Exception as error:  # noqa: BLE001 - Celery never shows the items to a router function
        if not _ADDRESS.intersection(options):
            warn_no_effect(
                f"{name}: task_routes raised {error!r} for an item of a map, starmap or chunk, so the task's route has "
                "no effect; name the queue with .set(queue=...)"
            )
        return options
    if any(route != first for route in routes):
        warn_no_effect(
            f"{name}: task_routes has different routes for the items of a map, starmap or chunk, but they are one "
            "message, which takes the route of the first; send a group"
        )
    return first


def calls_of_map(map_name: str, kwargs: Mapping[str, Any]) -> list[Leaf]:
    """Return the call for each item in the message of a map. Raises DecodeError if its task is not a signature."""
    task = node_of(kwargs.get("task"))
    items = kwargs.get("it")
    if not isinstance(items, _ARRAYS):
        return []
    arguments = [(item,) for item in items] if map_name == "celery.map" else items
    calls = (apply_partial(task, each) for each in arguments if isinstance(each, _ARRAYS))
    return [call for call in calls if isinstance(call, Leaf)]


def routed_as(
    app: AppLike, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return the options with the destination and priority of the task `name`, unless they have their own."""
    send = resolve_options_by_name(app, name).send
    chosen = override_route(send.options, send.routed(args, kwargs, {}, app.tasks.get(name)))
    return override_route({key: value for key, value in chosen.items() if key in ROUTE_OPTIONS}, options)


def _warn_of_unused_options(task: TaskLike) -> None:
    unused = [name for name in _OF_MESSAGES if explicit_option(task, name)]
    if explicit_option(task, "acks_late") is False and task.app.conf["task_acks_late"] is not False:
        unused.append("acks_late=False")
    if unused:
        warn_no_effect(
            f"{task.name}: map, starmap and chunks call the task as a function, without its {', '.join(unused)}; "
            "if the items need that, send a group"
        )
