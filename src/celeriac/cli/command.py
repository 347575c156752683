"""Base classes and helpers shared by all CLI commands.

Besides the options with which a command is defined, there are three kinds:

- The global options belong to the program.
- *The app's own options* are those that an app adds through ``app.user_options``. They are known only after the app has
  been imported. `celeriac.cli.user_options` keeps them and their values in the click context.
- An *appended option* is one that another program has added to the `params` of a command.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import wraps
from typing import Any, ClassVar

import click
from msgspec import Struct

from celeriac._core.model.errors import CeleriacError
from celeriac._core.rules.options import nearest
from celeriac._settings.pools import UnknownPool
from celeriac.cli.failure import EXIT_USAGE, CommandError
from celeriac.cli.invocation import Invocation, import_app, notice
from celeriac.cli.typed_options import Callback, Decorator
from celeriac.cli.user_options import load_options, loaded_options, take_values

_GLOBAL_OPTIONS = {
    "-A": "-A proj",
    "--app": "--app proj",
    "-b": "-b URL",
    "--broker": "--broker URL",
    "--result-backend": "--result-backend URL",
    "--config": "--config MODULE",
    "--workdir": "--workdir DIR",
    "-C": "-C",
    "--no-color": "--no-color",
    "-q": "-q",
    "--quiet": "--quiet",
    "--version": "--version",
}
"""For each global option, the example of its use that the error about its wrong position shows."""


class DeferredRun(Struct, frozen=True):
    """Long-running work, such as a worker, that a command returns to have it run after click has finished."""

    run: Callable[[], int]


def names_app(ctx: click.Context) -> bool:
    """Return whether the global options have been read, and name an app."""
    return isinstance(ctx.obj, Invocation) and ctx.obj.names_app


class GlobalOptionHint(click.Command):
    """A command that takes the app's own options, and explains a global option that follows the command name.

    A program that is built on this command line may append an option to a command's `params`. That program reads the
    value itself, in the option's callback or in a wrapper around the command's function. The function has no parameter
    for the appended option, and so receives only the values of the options with which the command was defined.
    """

    takes_appended_options: ClassVar[bool] = False
    """Whether the function receives the values of appended options too."""
    reads_alias_variables: ClassVar[bool] = False
    """Whether an environment variable may also be named after the second name of an option.

    Celery ignores such variables, so a deployment may have its own ``CELERY_WORKER_DISCARD``, which must not purge.
    """
    program_keywords: ClassVar[frozenset[str]] = frozenset()
    """Parameters of the function that are not on the command line, and that only a program can pass."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._declared_names = {param.name for param in self.params}
        if self.callback is not None and not self.takes_appended_options:
            self.callback = self._with_declared_values(self.callback)

    def _with_declared_values(self, function: Callback) -> Callback:
        """Return a callback that gives the function only its own options, also if a caller uses their public names.

        A program calls ``ctx.invoke(status, timeout=5)``, because it cannot know that the parameter is ``timeout_s``.
        """
        # An option without effect, such as ``result --task``, has no parameter in the function.
        passed_names = {param.name for param in self.params if param.expose_value} | self.program_keywords
        passed_options = [option for option in _options_of(self) if option.expose_value]
        parameter_names = {name: str(option.name) for option in passed_options for name in _public_names(option)}

        @wraps(function)
        def callback(*args: object, **values: object) -> Any:
            declared = {name: value for name, value in values.items() if name in passed_names}

            # The value of an appended option is not meant for the function, whatever its name is.
            click_names = {param.name for param in self.params}
            for name, value in values.items():
                if name in parameter_names and name not in click_names:
                    declared[parameter_names[name]] = value
            return function(*args, **declared)

        return callback

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Return the command's parameters, and the app's own options once they are loaded."""
        return [*loaded_options(ctx), *super().get_params(ctx)]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options, including the app's own."""
        with suppress(CommandError, CeleriacError):  # help must work even if the app cannot be imported
            self._load_user_options(ctx)
        super().format_options(ctx, formatter)

    def _load_user_options(self, ctx: click.Context) -> bool:
        """Import the app, if one is named, and return whether that has added options to this command."""
        return names_app(ctx) and load_options(ctx, lambda: import_app(ctx.obj))

    def _parse(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments without the app. If an option or a pool is unknown, import the app and try again."""
        try:
            return super().parse_args(ctx, list(args))
        except click.NoSuchOption:
            # The app is imported this early only if it has to be: a command may need to prepare the process first.
            if not self._load_user_options(ctx):
                raise
        except click.BadParameter as error:
            if not isinstance(error.__cause__, UnknownPool) or not names_app(ctx):
                raise
            self._load_user_options(ctx)  # the app may add the pool's name

        # The app is imported now, so the second attempt knows its options and its pools.
        rest = super().parse_args(ctx, args)
        take_values(ctx)
        return rest

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, replacing click's error for a misplaced global option."""
        if from_environment := self._environment_values(ctx):
            ctx.default_map = {**(ctx.default_map or {}), **from_environment}

        try:
            return self._parse(ctx, args)
        except click.NoSuchOption as exc:
            form = _GLOBAL_OPTIONS.get(exc.option_name)
            if form is None or ctx.parent is None:
                raise
            root = ctx.find_root().command_path
            command = ctx.command_path.partition(" ")[2]
            raise click.UsageError(
                f"{exc.option_name} must come before the command: {root} {form} {_strip_program_name(command, root)} ...",
                ctx,
            ) from exc

    def _environment_values(self, ctx: click.Context) -> dict[str, object]:
        """Return the values of the environment variables that are named after the options, by parameter name.

        Click names a variable after the parameter of the command's function, which users cannot know. For ``--match``,
        it reads ``CELERY_RETRY_SEARCH``. This method reads ``CELERY_RETRY_MATCH``, which would otherwise be ignored.
        """
        if ctx.auto_envvar_prefix is None:
            return {}

        values: dict[str, object] = {}
        for option in _options_of(self):
            names = _public_names(option)
            for name in names if self.reads_alias_variables else names[:1]:
                value = os.environ.get(f"{ctx.auto_envvar_prefix}_{name.upper()}")
                if value and name != option.name:
                    values[str(option.name)] = [value] if option.multiple else value
        return values


def _options_of(command: click.Command) -> list[click.Option]:
    return [param for param in command.params if isinstance(param, click.Option)]


def _public_names(option: click.Option) -> list[str]:
    """Return the long names of an option as identifiers, such as ``dry_run`` for ``--dry-run``.

    A flag such as ``shell --ipython`` has none. It stores a constant in a parameter that it shares with other flags.
    """
    if option.is_flag and not option.is_bool_flag:
        return []
    return [name.removeprefix("--").replace("-", "_") for name in option.opts if name.startswith("--")]


def _strip_program_name(command: str, root: str) -> str:
    """Remove the rest of a multi-word program name, as in ``python -m celeriac worker``."""
    return command.removeprefix(root.partition(" ")[2]).strip()


def check_command(name: str, known: Iterable[str]) -> None:
    """Raise `CommandError`, suggesting the closest name, if a command is unknown. Options are ignored."""
    names = list(known)
    if name in names or name.startswith("-"):
        return
    near = nearest(name, names, is_wrong=True)
    hint = f"Did you mean `{near}`?" if near else f"Available commands: {', '.join(names)}."
    raise CommandError(f"Unknown command {name!r}.", hint, EXIT_USAGE)


class OverridableOption(click.Option):
    """An option of Celery's that selects no tasks, such as a timeout. If it is repeated, the last value counts."""


class OverridableCommand(GlobalOptionHint):
    """A command that selects no tasks, such as `worker`. If an option is repeated, the last value counts.

    Scripts rely on that to override their own defaults, and Celery's commands allow it.
    """


class CliCommand(GlobalOptionHint):
    """The usual class of a command, which refuses a second value for an option that takes one.

    Click would keep only the last. If that drops a filter, the command changes other tasks than it was asked to.
    `celeriac.cli.filters` has the options that combine their values instead.
    """

    reads_alias_variables = True  # a filter that is ignored would select more tasks

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. Raises UsageError for a repeated option."""
        rest = super().parse_args(ctx, args)
        if ctx.resilient_parsing:
            return rest

        # The parsed values do not show a repetition. The parser's third result lists an option once for each use.
        _, _, used = self.make_parser(ctx).parse_args(list(args))
        for option, count in Counter(used).items():
            if count > 1 and option.name in self._declared_names and _takes_one_value(option):
                name = " / ".join(option.opts)
                raise click.UsageError(f"{name} is given {count} times, but takes one value. Give it once.", ctx)
        return rest


def _takes_one_value(option: click.Parameter) -> bool:
    if not isinstance(option, click.Option) or isinstance(option, OverridableOption):
        return False
    return not (option.multiple or option.is_flag or option.count)


class CliGroup(CliCommand, click.Group):
    """The class of a command that has subcommands."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the subcommand, or raise `CommandError` with the closest name."""
        check_command(args[0], self.commands)
        return super().resolve_command(ctx, args)


json_option = click.option("--json", "wants_json", is_flag=True, help="Print JSON.")


def limit_option(default: int, help: str = "Maximum number; 0 for all.") -> Decorator:  # noqa: A002 - as in click
    """Return the option ``--limit`` of a command that prints a list."""
    return click.option(
        "-n", "--limit", metavar="N", type=click.IntRange(min=0), default=default, show_default=True, help=help
    )


def ignored_option(*names: str, why: str, is_flag: bool = True) -> Decorator:
    """Return a decorator that adds a hidden option of Celery's, which only prints `why` it has no effect."""

    def report(ctx: click.Context, _param: click.Parameter, value: object) -> None:
        if value and not ctx.resilient_parsing:
            notice(ctx.find_object(Invocation) or Invocation(), f"{names[0]} has no effect: {why}.")

    return click.option(*names, is_flag=is_flag, hidden=True, expose_value=False, callback=report)


def pass_json_on(ctx: click.Context) -> None:
    """Make the ``--json`` that was given before the name of a subcommand apply to that subcommand."""
    defaults = ctx.default_map or {}
    name = ctx.invoked_subcommand or ""
    ctx.default_map = {**defaults, name: {**defaults.get(name, {}), "wants_json": True}}


def without_none(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options whose value is not None."""
    return {name: value for name, value in options.items() if value is not None}


def suggest_task(name: str, known: list[str]) -> str:
    """Return " Did you mean ...?" for an unknown task name, or an empty string."""
    near = next((each for each in known if each.endswith(f".{name}")), None)  # a function name without its module
    near = near or nearest(name, known, is_wrong=True)
    return f" Did you mean {near}?" if near else ""
