"""Base classes for the commands that other packages add to the command line."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

from celeriac.cli.extensions import ExtensionCommand as CeleryCommand
from celeriac.cli.extensions import ExtensionContext as CLIContext
from celeriac.cli.params import LEVEL as LOG_LEVEL
from celeriac.cli.params import NAMES as COMMA_SEPARATED_LIST

__all__ = [
    "COMMA_SEPARATED_LIST",
    "LOG_LEVEL",
    "CLIContext",
    "CeleryCommand",
    "CeleryDaemonCommand",
    "CeleryOption",
    "handle_preload_options",
]

_F = TypeVar("_F", bound=Callable[..., Any])

_DAEMON_OPTIONS = {
    "--logfile -f": "Write the log to this file.",
    "--pidfile": "Write the process id to this file.",
    "--uid": "Run as this user, given by name or number.",
    "--gid": "Run with this group, given by name or number.",
    "--umask": "File creation mask; octal if it begins with 0, as in 027.",
    "--executable": "Run under this interpreter.",
}


class CeleryOption(click.Option):
    """An option whose default can come from the context. `help_group` is accepted and not shown."""

    def __init__(
        self,
        *args: Any,
        help_group: str | None = None,
        default_value_from_context: str | None = None,
        **kwargs: Any,
    ) -> None:
        self.help_group = help_group
        if default_value_from_context:
            kwargs["default"] = lambda: getattr(click.get_current_context().obj, default_value_from_context)
        super().__init__(*args, **kwargs)


class CeleryDaemonCommand(CeleryCommand):
    """A command with the options of a service. Its function applies them, as with `celery.platforms.detached`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        for names, text in _DAEMON_OPTIONS.items():
            self.params.append(CeleryOption(names.split(), help=text, callback=_value_or_setting))


def _value_or_setting(ctx: click.Context, option: click.Parameter, value: Any) -> Any:
    """Return an option's value, by default the setting that is named after it and its command, as `beat_pidfile` is."""
    return value or ctx.obj.app.conf.get(f"{ctx.command.name}_{option.name}")


def handle_preload_options(f: _F) -> _F:
    """Return the function unchanged, because `CeleryCommand` handles the preload options."""
    return f
