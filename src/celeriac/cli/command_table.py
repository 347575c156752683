"""The commands of the program by name. Each is imported when it is first used."""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Iterator, MutableMapping

import click

from celeriac.cli import commands
from celeriac.cli.extensions import installed_commands, load_command

_GROUPS = {
    "Run workers": ("worker", "beat"),
    "Send tasks": ("call", "result", "notify", "schedule", "gateway"),
    "Watch": ("console", "status", "top", "history", "inspect"),
    "Find and fix problems": ("failures", "retry", "cancel", "task", "why", "workflows", "bundles", "control"),
    "Manage queues and stores": ("queues", "limits", "weights", "purge", "migrate", "schema", "serve"),
    "Develop and check": ("doctor", "report", "shell"),
}

CELERY_ONLY = ("multi", "events", "list", "upgrade", "logtool", "graph")
"""The commands that exist only because Celery has them. They come last in ``--help``, even after those of other packages."""

_MODULES = {found.name.replace("_", "-"): found.name for found in pkgutil.iter_modules(commands.__path__)}
"""The name of each built-in command's module, by the command's name. The click command is named like its module."""

HELP_GROUPS = {
    **{title: tuple(name for name in names if name in _MODULES) for title, names in _GROUPS.items()},
    "Other commands": tuple(sorted(set(_MODULES).difference(CELERY_ONLY, *_GROUPS.values()))),
}
"""The built-in commands other than `CELERY_ONLY`, by their heading in ``--help``.

A command that `_GROUPS` does not name is listed under "Other commands".
"""

COMMANDS = tuple(name for names in (*HELP_GROUPS.values(), CELERY_ONLY) for name in names)
"""The names of the built-in commands, in the order of ``--help``."""

CONFORMANCE_COMMANDS = ("chaos",)
"""The commands that the distribution celeriac-conformance adds."""

UNSUPPORTED = {
    "amqp": "Use `celeriac queues`, `celeriac purge` and `celeriac list bindings`, or RabbitMQ's rabbitmqadmin.",
}
"""Celery commands that Celeriac does not provide, with the alternative."""


def module_of(name: str) -> str:
    """Return the name of the module of a built-in command."""
    return f"{commands.__name__}.{_MODULES[name]}"


class CommandTable(MutableMapping[str, click.Command]):
    """The built-in commands and those of installed packages. A program may add, replace and remove commands."""

    def __init__(self) -> None:
        self._added: dict[str, click.Command] = {}
        self._removed: set[str] = set()

    def is_built_in(self, name: str) -> bool:
        """Return whether the name selects a built-in command."""
        return name in _MODULES and name not in self._added and name not in self._removed

    def __getitem__(self, name: str) -> click.Command:
        if name in self._added:
            return self._added[name]
        if name in self._removed:
            raise KeyError(name)

        command: click.Command | None
        if name in _MODULES:
            command = getattr(importlib.import_module(module_of(name)), _MODULES[name])
        elif name in UNSUPPORTED:
            # A program that was written for Celery may remove this command, which must not raise KeyError. It therefore
            # finds a placeholder.
            command = click.Command(name, hidden=True)
        else:
            command = load_command(name)
        if command is None:
            raise KeyError(name)
        return command

    def __contains__(self, name: object) -> bool:
        return any(name == one for one in self)  # without importing the command

    def __setitem__(self, name: str, command: click.Command) -> None:
        self._added[name] = command

    def __delitem__(self, name: str) -> None:
        if name not in self and name not in UNSUPPORTED:
            raise KeyError(name)
        self._added.pop(name, None)
        self._removed.add(name)

    def __iter__(self) -> Iterator[str]:
        yield from filter(self.is_built_in, COMMANDS)
        installed = installed_commands().keys() - _MODULES.keys() - self._removed
        yield from sorted({*self._added, *installed})

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __bool__(self) -> bool:
        return any(self)  # `__len__` would scan the installed packages
