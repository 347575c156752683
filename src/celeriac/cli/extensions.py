"""Commands that other packages add through the entry point groups ``celeriac.commands`` and ``celery.commands``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click
from msgspec import structs

from celeriac.cli.command import OverridableCommand
from celeriac.cli.failure import EXIT_SOFTWARE, CommandError
from celeriac.cli.find_app import user_traceback
from celeriac.cli.invocation import Invocation, import_app, load_app

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

_GROUPS = ("celery.commands", "celeriac.commands")
"""A command of a later group replaces one of the same name."""


class ExtensionContext(Invocation, frozen=True):
    """The ``ctx.obj`` of another package's command. `app` is the loaded app, and `quiet` is true after ``-q``."""

    @property
    def no_color(self) -> bool:
        """Whether colour is disabled."""
        return self.color is False

    def style(self, message: Any = None, **styles: Any) -> str:
        """Return the text with click's styles, unless colour is disabled."""
        return str(message) if self.no_color else click.style(message, **styles)

    def echo(self, message: Any = None, **options: Any) -> None:
        """Print a line, with the options of ``click.secho``."""
        click.secho(message, color=options.pop("color", self.color), **options)

    secho = echo

    def error(self, message: Any = None, **options: Any) -> None:
        """Print a line to standard error."""
        self.echo(message, **{**options, "err": True})


class ExtensionCommand(OverridableCommand):
    """A class for another package's command that makes it accept the options in ``app.user_options``."""

    takes_appended_options = True

    def invoke(self, ctx: click.Context) -> Any:
        """Apply the app's options, and run the command."""
        if isinstance(ctx.obj, Invocation):
            load_app(ctx.obj)
        return super().invoke(ctx)


class StandaloneCommand(OverridableCommand):
    """A class for another package's command that can run without an app.

    Its ``ctx.obj`` is an `Invocation`, and the app is imported only if the command calls `load_app`.
    """

    takes_appended_options = True


def extension_context(invocation: Invocation) -> ExtensionContext:
    """Import the app and return the context object for another package's command."""
    return structs.replace(ExtensionContext(**structs.asdict(invocation)), app=import_app(invocation))


def installed_commands() -> dict[str, EntryPoint]:
    """Return the entry points of the installed commands by name, without importing them."""
    from importlib.metadata import entry_points  # imported lazily: it is slow, and built-in commands do not need it

    installed = entry_points()
    return {entry.name: entry for group in _GROUPS for entry in installed.select(group=group)}


def load_command(name: str) -> click.Command | None:
    """Import and return the installed command with this name, or None. Raises `CommandError` if it is broken."""
    entry = installed_commands().get(name)
    if entry is None:
        return None

    source = f"The command {name} ({entry.value})"
    try:
        command = entry.load()
    except Exception as exc:
        hint = "Repair or uninstall the package that provides it."
        if isinstance(exc, ModuleNotFoundError) and exc.name == "celery":
            hint = "It is written for Celery; install Celeriac's `celery` package (see docs/celery/switching.md)."
        raise CommandError(
            f"{source} could not be imported: {exc!r}", hint, EXIT_SOFTWARE, user_traceback(exc)
        ) from exc

    if not isinstance(command, click.Command):
        raise CommandError(f"{source} is not a click command.", "Decorate it with @click.command().", EXIT_SOFTWARE)
    return command
