"""Custom remote commands."""

from __future__ import annotations

from typing import Any

from celeriac.worker.control import control_command, inspect_command

__all__ = ["Panel", "control_command", "inspect_command", "nok", "ok"]


def ok(value: Any) -> dict[str, Any]:
    """Return the reply of a command that has succeeded."""
    return {"ok": value}


def nok(value: Any) -> dict[str, Any]:
    """Return the reply of a command that has failed."""
    return {"error": value}


class Panel:
    """The older way to register a command: ``@Panel.register``."""

    @staticmethod
    def register(*function: Any, type: str = "control", **options: Any) -> Any:  # noqa: A002 - Celery's name
        """Register a command, as `control_command` or `inspect_command` does."""
        return (inspect_command if type == "inspect" else control_command)(*function, **options)
