"""The top-level ``celeriac`` command: global options and lazily imported subcommands.

`run` is the entry point. It has click parse the arguments, which calls `program` with the global options and then the
chosen command, and it turns errors into exit codes. Another Python program may also embed this command line: it can
pass its app to `run`, call `program` as a click group or add it to a group of its own, and change its commands.
"""

from __future__ import annotations

import importlib.util
import os
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

import click
from msgspec import Struct

from celeriac import __version__
from celeriac._core.model.advice.extras import pip_command
from celeriac._core.model.errors import CeleriacError, CeleriacWarning, MissingDependency, NoEffectWarning
from celeriac._core.runtime.restart import remember_launch
from celeriac._core.system.terminal import is_output_closed
from celeriac.cli.command import DeferredRun, GlobalOptionHint, check_command
from celeriac.cli.command_table import (
    CELERY_ONLY,
    COMMANDS,
    CONFORMANCE_COMMANDS,
    HELP_GROUPS,
    UNSUPPORTED,
    CommandTable,
    module_of,
)
from celeriac.cli.extensions import StandaloneCommand, extension_context
from celeriac.cli.failure import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_USAGE, CommandError, to_command_error
from celeriac.cli.invocation import Invocation
from celeriac.cli.typed_options import pass_group

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_WARN_NO_EFFECT = ("worker", "beat", "report")
"""Commands that warn about settings without effect. Frequently used commands do not repeat the warnings."""

_EXAMPLES = """
\b
Examples:
  celeriac -A proj worker -l info         run tasks and log each one
  celeriac -A proj call proj.add -a '[2, 3]' --wait 5
  celeriac -A proj status                 list the workers that are online
  celeriac -A proj queues                 count the messages in each queue
  celeriac -A proj failures               group the failed tasks by their errors
  celeriac -A proj workflows              list the open and failed workflows
  celeriac -A proj retry ID               run a failed task or workflow again

Every option can be set in the environment: CELERY_APP=proj, CELERY_WORKER_CONCURRENCY=4.
Global options go before the command. For a command's own options, see celeriac COMMAND --help.
"""

_commands = CommandTable()


class _GlobalOptions(Struct, frozen=True):
    """The options before the name of the command."""

    app: str | None = None
    broker: str | None = None
    result_backend: str | None = None
    config: str | None = None
    workdir: str | None = None
    quiet: bool = False
    loader: str | None = None
    skip_checks: bool = False


class _LazyGroup(GlobalOptionHint, click.Group):
    """A command group that imports a command only when it is invoked."""

    def main(  # type: ignore[override] # click's overloads
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        standalone_mode: bool = True,
        default_map: Mapping[str, Any] | None = None,
        **_: Any,
    ) -> int:
        """Run the command line through `run`, for another program that calls this group directly.

        A command such as ``worker`` only returns its work as a `DeferredRun`, which click's own `main` would not call.
        """
        code = run(args, prog_name=prog_name or Path(sys.argv[0]).name, default_map=default_map)
        if standalone_mode:
            sys.exit(code)
        return code

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        """Parse the arguments. As a command of another program's group, run `main` instead."""
        if parent is not None and not parent.resilient_parsing:
            parent.exit(self.main(args, f"{parent.command_path} {info_name}", standalone_mode=False))
        return super().make_context(info_name, args, parent, **extra)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_commands)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if name in UNSUPPORTED:
            raise CommandError(f"`celeriac {name}` is not supported.", UNSUPPORTED[name], EXIT_USAGE)
        if name in CONFORMANCE_COMMANDS and name not in _commands:
            raise MissingDependency(
                f"`celeriac {name}` needs the package celeriac-conformance",
                f"{pip_command('.', './conformance')}  # in your clone of Celeriac",
            )
        if not _commands.is_built_in(name):
            check_command(name, self.list_commands(ctx))
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the list of commands without importing them."""
        for title, names in HELP_GROUPS.items():
            _write_group(formatter, title, names)

        if extensions := [name for name in _commands if not _commands.is_built_in(name)]:
            with formatter.section("Commands of other packages"):
                formatter.write_dl([(name, f"See {ctx.command_path} {name} --help.") for name in extensions])

        _write_group(formatter, "For compatibility with Celery", CELERY_ONLY)


def _write_group(formatter: click.HelpFormatter, title: str, names: Sequence[str]) -> None:
    """Write built-in commands under a heading, except those that a program has replaced or removed."""
    width = max(map(len, COMMANDS))
    if rows := [(name.ljust(width), _summary(name)) for name in names if _commands.is_built_in(name)]:
        with formatter.section(title):
            formatter.write_dl(rows)


def _summary(name: str) -> str:
    """Return the first line of the docstring of a command's module, without importing or parsing that."""
    spec: Any = importlib.util.find_spec(module_of(name))
    source: str = spec.loader.get_source(spec.name) or ""
    return source.partition("\n")[0].strip('"')


def _show_version(ctx: click.Context, _param: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        click.echo(f"celeriac {__version__}")
        ctx.exit()


def _disable_color(ctx: click.Context, _param: click.Parameter, value: bool) -> None:
    if value or os.environ.get("NO_COLOR"):
        ctx.color = False
        # For output printed after parsing, and for subprocesses.
        os.environ["NO_COLOR"] = "1"


@click.group(
    cls=_LazyGroup,
    commands=_commands,
    context_settings={"auto_envvar_prefix": "CELERY", "help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=_EXAMPLES,
    subcommand_metavar="COMMAND ...",
    invoke_without_command=True,
)
@click.option(
    "-A",
    "--app",
    metavar="NAME",
    envvar=["CELERY_APP", "APP"],
    help="App to use: a module (proj) or module:attribute (proj.tasks:app).",
)
@click.option(
    "-b",
    "--broker",
    metavar="URL",
    envvar=["CELERY_BROKER", "CELERY_BROKER_URL", "BROKER_URL"],
    help="Broker URL, overriding the app's: sqlite:///file.db",
)
@click.option(
    "--result-backend",
    metavar="URL",
    envvar=["CELERY_RESULT_BACKEND", "RESULT_BACKEND"],
    help="Result backend URL, overriding the app's.",
)
@click.option(
    "--config",
    metavar="MODULE",
    envvar=["CELERY_CONFIG", "CELERY_CONFIG_MODULE", "CONFIG_MODULE"],
    help="Settings module; the app's own settings take precedence.",
)
@click.option("--workdir", metavar="DIR", help="Change to this directory first.")
@click.option(
    "-C",
    "--no-color",
    is_flag=True,
    envvar=["CELERY_NO_COLOR"],
    expose_value=False,
    is_eager=True,
    callback=_disable_color,
    help="Disable coloured output.",
)
@click.option("-q", "--quiet", is_flag=True, help="Hide the banner and notices.")
@click.option("--loader", hidden=True)
@click.option("--skip-checks", is_flag=True, help="Do not run Django's system checks.")
@click.option(
    "--version", is_flag=True, expose_value=False, is_eager=True, callback=_show_version, help="Print the version."
)
@pass_group("options", _GlobalOptions)
@click.pass_context
def program(ctx: click.Context, /, options: _GlobalOptions) -> None:
    """Send tasks, run workers and manage queues.

    Use -A to select the app: a Python module that contains `app = Celeriac("name")`.
    """
    # A worker that restarts itself runs the same command line again. For that it needs the original directory and
    # environment, so they are recorded before the options below change them.
    if ctx.obj is None or options.workdir:
        remember_launch()
    if options.workdir:
        _change_to(options.workdir)

    _export(options)
    if options.skip_checks:
        os.environ["CELERY_SKIP_CHECKS"] = "true"

    # NO_COLOR counts when it is set to anything at all (no-color.org).
    color = False if os.environ.get("NO_COLOR") else None
    # So far, `ctx.obj` is the app that a program has passed to `run`, or None. Commands find an `Invocation` there.
    handed_in = ctx.obj
    if handed_in is not None and options.workdir:
        # The app was created before the change of directory. Its relative paths are now resolved against the new one.
        handed_in.conf.pin_directory()
    ctx.obj = Invocation(
        app_path=options.app or "",
        config=options.config or "",
        loader=options.loader or "",
        app_source=_source(ctx),
        quiet=options.quiet,
        color=color,
        app=handed_in,
        workdir=_current_directory() if handed_in is None else "",
    )

    if ctx.invoked_subcommand not in _WARN_NO_EFFECT:
        # `run` calls this within `_notices`, which restores the warning filters afterwards.
        warnings.simplefilter("ignore", NoEffectWarning)

    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help())
    elif _expects_loaded_app(ctx.invoked_subcommand):
        ctx.obj = extension_context(ctx.obj)


def _expects_loaded_app(name: str) -> bool:
    """Return whether a command reads the app from ``ctx.obj``, instead of loading it.

    The commands of other packages do so, as they do with Celery, unless they are a `StandaloneCommand`.
    """
    return not _commands.is_built_in(name) and not isinstance(_commands[name], StandaloneCommand)


def _current_directory() -> str:
    try:
        return str(Path.cwd())
    except FileNotFoundError:
        advice = "Change to the project's directory, or pass it with --workdir."
        raise CommandError("The working directory has been deleted.", advice, EXIT_USAGE) from None


def _change_to(folder: str) -> None:
    try:
        os.chdir(folder)
    except OSError as exc:
        raise CommandError(
            f"--workdir {folder}: {exc.strerror or exc}.",
            "Use a directory that exists and is accessible.",
            EXIT_USAGE,
        ) from exc
    here = str(Path.cwd())
    # `python -m` put the previous directory first on the path; imports must come from the new one.
    if sys.path and sys.path[0] not in {"", here}:
        sys.path.insert(0, here)


def _export(options: _GlobalOptions) -> None:
    """Export options as environment variables, which override the app's settings and reach subprocesses."""
    for value, variable in (
        (options.broker, "CELERY_BROKER_URL"),
        (options.result_backend, "CELERY_RESULT_BACKEND"),
        (options.config, "CELERY_CONFIG_MODULE"),
        (options.loader, "CELERY_LOADER"),
    ):
        if value:
            os.environ[variable] = value


def _source(ctx: click.Context) -> str:
    """Return the name of the option or environment variable that has selected the app, for messages."""
    if ctx.get_parameter_source("app") is click.core.ParameterSource.ENVIRONMENT:
        return "CELERY_APP" if os.environ.get("CELERY_APP") else "APP"
    return "-A"


def run(
    argv: Sequence[str] | None,
    *,
    prog_name: str,
    app: Celeriac | None = None,
    default_map: Mapping[str, Any] | None = None,
) -> int:
    """Run the CLI and return its exit code. A `DeferredRun` returned by a command runs after click has finished.

    `default_map` has defaults of options in click's form, such as ``{"purge": {"queues": "scratch"}}``.
    """
    try:
        with _notices():
            # Given no arguments, click would expand wildcards and variables in them on Windows, even in quoted ones.
            answer = click.Group.main(
                program,
                args=list(sys.argv[1:] if argv is None else argv),
                prog_name=prog_name,
                standalone_mode=False,
                obj=app,
                default_map=default_map,
            )
            if isinstance(answer, DeferredRun):
                answer = answer.run()

        # Flush now instead of at interpreter exit, so that a closed pipe is handled quietly below.
        sys.stdout.flush()
    except click.exceptions.Abort as exc:
        click.echo("Stopped.", err=True)
        return EXIT_INTERRUPTED if isinstance(exc.__cause__, KeyboardInterrupt) else EXIT_FAILED
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except (click.ClickException, CommandError) as exc:
        exc.show()
        return exc.exit_code
    except CeleriacError as exc:
        failure = to_command_error(exc)
        failure.show()
        return failure.exit_code
    except OSError as exc:
        if not is_output_closed(exc):
            raise
        _discard_stdout()
        return EXIT_FAILED
    return answer if isinstance(answer, int) else 0


@contextmanager
def _notices() -> Iterator[None]:
    """Print Celeriac's warnings as one line without a source location. Other warnings are unchanged."""
    usual = warnings.showwarning

    def show(
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        file: TextIO | None = None,
        line: str | None = None,
    ) -> None:
        if issubclass(category, CeleriacWarning):
            click.echo(f"Note: {message}", err=True)
        else:
            usual(message, category, filename, lineno, file, line)

    with warnings.catch_warnings():
        warnings.showwarning = show
        yield


def _discard_stdout() -> None:
    """Redirect stdout after its reader (such as `head`) has exited, so that the final flush does not fail."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
