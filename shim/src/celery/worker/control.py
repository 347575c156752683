"""Custom remote commands, and the built-in ones as functions that those can call."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from celeriac.worker.control import control_command, inspect_command
from celery._attributes import positional

__all__ = ["Panel", "control_command", "inspect_command", "nok", "ok"]


def ok(value: Any) -> dict[str, Any]:
    """Return the reply of a command that has succeeded."""
    return {"ok": value}


def nok(value: Any) -> dict[str, Any]:
    """Return the reply of a command that has failed."""
    return {"error": value}


def _built_in(name: str, parameters: str = "") -> Callable[..., Any]:
    """Return a built-in command as a function of a custom command's `state`, and of the command's arguments."""

    def command(state: Any, **arguments: Any) -> Any:
        return state.consumer.controller.running_node().command(name, **arguments)

    command.__name__, command.__doc__ = name, f"Run the remote command {name} on this worker, and return its reply."
    return positional(command, parameters)


ping, stats, report, clock, revoked = map(_built_in, ("ping", "stats", "report", "clock", "revoked"))
active, reserved, scheduled = (_built_in(name, "safe") for name in ("active", "reserved", "scheduled"))
active_queues, heartbeat = _built_in("active_queues"), _built_in("heartbeat")
enable_events, disable_events = _built_in("enable_events"), _built_in("disable_events")
pool_grow, pool_shrink = _built_in("pool_grow", "n"), _built_in("pool_shrink", "n")
autoscale = _built_in("autoscale", "max min")
conf = _built_in("conf", "with_defaults")
query_task = _built_in("query_task", "ids")
registered = _built_in("registered", "taskinfoitems builtins")
revoke = _built_in("revoke", "task_id terminate signal")
terminate = _built_in("terminate", "signal task_id")
revoke_by_stamped_headers = _built_in("revoke_by_stamped_headers", "headers terminate signal")
rate_limit = _built_in("rate_limit", "task_name rate_limit")
time_limit = _built_in("time_limit", "task_name hard soft")
add_consumer = _built_in("add_consumer", "queue exchange exchange_type routing_key")
cancel_consumer = _built_in("cancel_consumer", "queue")


class Panel:
    """The older way to register a command: ``@Panel.register``."""

    @staticmethod
    def register(*function: Any, type: str = "control", **options: Any) -> Any:  # noqa: A002 - Celery's name
        """Register a command, as `control_command` or `inspect_command` does."""
        return (inspect_command if type == "inspect" else control_command)(*function, **options)
