"""What senders and displays hide of a call's arguments: `task_hidden_arguments`, or all if it is encrypted."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from celeriac._client.protocols import AppLike
from celeriac._core.model.calls.call import Call
from celeriac._core.model.calls.hidden import HiddenArguments
from celeriac._core.wire.saferepr import DEPTH_MAX, saferepr
from celeriac._settings.serializers import hidden_by_settings

_TASK_LISTS = frozenset(
    {"active", "reserved", "scheduled", "query_task", "dump_active", "dump_reserved", "dump_schedule"}
)
"""The remote commands whose answers describe calls."""


def hides_any(app: AppLike) -> bool:
    """Return whether the settings may hide something of some task."""
    return bool(app.conf["encryption_keys"] or hidden_by_settings(app.conf))


def hidden_of(app: AppLike, name: str) -> HiddenArguments | None:
    """Return what to hide of a task, or None. If the app `hides_any`, this imports the task modules."""
    if not hides_any(app):
        return None
    task = app._celeriac.load_tasks().get(name)
    return hidden_by_settings(app.conf) if task is None else task._celeriac.policy.hidden


def shown_reprs(hidden: HiddenArguments, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[str, str]:
    """Return the `repr` of a call's arguments without what is hidden, also in the fields of objects."""
    args, kwargs = hidden.in_values(args, kwargs, DEPTH_MAX)
    return hidden.in_reprs(saferepr(args), saferepr(kwargs))


def with_hidden(hidden: HiddenArguments, call: Call) -> Call:
    """Return a call with the `argsrepr` and `kwargsrepr` that hide its arguments, unless it has its own."""
    if hidden.is_all:
        return hidden.in_fields(call)
    args, kwargs = shown_reprs(hidden, call.args, call.kwargs)
    return replace(
        call,
        argsrepr=args if call.argsrepr is None else call.argsrepr,
        kwargsrepr=kwargs if call.kwargsrepr is None else call.kwargsrepr,
    )


def hide_in_answer(app: AppLike, command: str, answer: Any) -> None:
    """Mask the calls in a worker's answer to a remote command, in place. Celery's workers hide nothing themselves."""
    pending = [answer] if command in _TASK_LISTS and hides_any(app) else []
    while pending:
        item = pending.pop()
        if not isinstance(item, dict):
            pending += item if isinstance(item, (list, tuple)) else ()
        elif not {"name", "args", "kwargs"} <= item.keys():
            pending += item.values()
        elif hidden := hidden_of(app, str(item["name"])):
            args = item["args"]
            kwargs = item["kwargs"]
            if isinstance(args, str) and isinstance(kwargs, str):
                item["args"], item["kwargs"] = hidden.in_reprs(args, kwargs)
            else:
                item["args"], item["kwargs"] = hidden.in_values(args or [], kwargs)
