"""The command-line options that an app adds through ``app.user_options``.

They are known only once the app is imported. If one is given, the command's parser imports the app and adds them.
Otherwise they get their defaults when the command itself loads the app. Either way the values are kept in the click
context, apart from the command's own parameters.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from celeriac._core.runtime.signals import user_preload_options
from celeriac.cli.failure import EXIT_CONFIG, CommandError

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_OPTIONS = "celeriac.user_options"
_VALUES = "celeriac.user_values"
_APPLIED = "celeriac.user_options_applied"


def _is_command(ctx: click.Context) -> bool:
    """Return whether this is the context of a command, rather than of the program or of a subcommand."""
    return ctx.parent is not None and ctx.parent.parent is None


def _declared(app: Celeriac, ctx: click.Context) -> list[click.Parameter]:
    taken = {word for own in ctx.command.params for word in (own.name, *own.opts)}

    options: list[click.Parameter] = []
    for group in dict.fromkeys(("preload", ctx.info_name or "")):
        for option in app.user_options.get(group, ()):
            where = f'app.user_options["{group}"]'
            if not isinstance(option, click.Option):
                hint = 'Add options such as click.Option(["--region"]).'
                raise CommandError(f"{where} contains {option!r}, which is not an option.", hint, EXIT_CONFIG)
            if clash := taken & {option.name, *option.opts}:
                message = f"{where}: the command {ctx.info_name} already has the option {min(map(str, clash))}."
                raise CommandError(message, "Give your option another name.", EXIT_CONFIG)
            options.append(option)

    return sorted(dict.fromkeys(options), key=lambda option: option.name or "")


def loaded_options(ctx: click.Context) -> list[click.Parameter]:
    """Return the options that `load_options` has added to this context's command."""
    options: list[click.Parameter] = ctx.meta.get(_OPTIONS, []) if _is_command(ctx) else []
    return options


def load_options(ctx: click.Context, import_app: Callable[[], Celeriac]) -> bool:
    """Add the app's options to this context's command, and return whether there are new ones."""
    if not _is_command(ctx) or _OPTIONS in ctx.meta:
        return False
    ctx.meta[_OPTIONS] = _declared(import_app(), ctx)
    return bool(ctx.meta[_OPTIONS])


def take_values(ctx: click.Context) -> None:
    """Move the parsed values of the app's options out of the command's parameters."""
    names = [option.name for option in loaded_options(ctx)]
    ctx.meta[_VALUES] = {name: ctx.params.pop(name) for name in names if name in ctx.params}


def apply_user_options(app: Celeriac) -> None:
    """Complete the values of the app's options and send `user_preload_options`, once per command line."""
    ctx = click.get_current_context(silent=True)
    while ctx is not None and not _is_command(ctx):
        ctx = ctx.parent
    if ctx is None or ctx.meta.get(_APPLIED):
        return

    ctx.meta[_APPLIED] = True
    if _VALUES not in ctx.meta:
        # Parsing no arguments applies the defaults and the environment, and reports a missing required option.
        parser = click.Command(ctx.info_name, params=_declared(app, ctx))
        ctx.meta[_VALUES] = parser.make_context(ctx.info_name, [], ctx.parent).params

    names = {option.name for option in app.user_options.get("preload", ())}
    if names:
        options = {name: value for name, value in ctx.meta[_VALUES].items() if name in names}
        user_preload_options.send(ctx.command.callback, app=app, options=options)


def user_values() -> dict[str, Any]:
    """Return the values of the app's options by name. Call this in a command, after `load_app`."""
    return dict(click.get_current_context().meta.get(_VALUES, {}))
