"""The global CLI options, and loading of the app that they select."""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import click
from msgspec import Struct

import celeriac
from celeriac._core.model.advice.shell import quote
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.marks.internal_tasks import BUILT_IN_PREFIXES
from celeriac._core.runtime.plain_text import escape_controls
from celeriac._settings.sources import read_source, resolve
from celeriac._state import get_current_app
from celeriac.cli import commands
from celeriac.cli.failure import EXIT_CONFIG, EXIT_SOFTWARE, EXIT_USAGE, CommandError
from celeriac.cli.find_app import AppNotFound, cwd_in_path, find_app, user_traceback
from celeriac.cli.user_options import apply_user_options

_USEFUL_WITHOUT_STORE = frozenset({"worker", "shell", "migrate", "graph", "report", "upgrade"})
"""Commands that may run with neither an app nor an existing store. A worker can get its tasks from ``--include``."""


class Invocation(Struct, frozen=True):
    """The global options. `app_source` is the option or environment variable that selected the app."""

    app_path: str = ""
    app_source: str = "-A"
    config: str = ""
    """The name of a settings module."""
    loader: str = ""
    """The loader class that ``--loader`` names."""
    quiet: bool = False
    color: bool | None = None
    """False to disable colour; None to use it on a terminal."""
    app: celeriac.Celeriac | None = None
    """An app handed in by a program that runs the command line itself."""
    workdir: str = ""
    """The working directory before the app was imported, which may change it. Empty for an app that was handed in."""

    @property
    def names_app(self) -> bool:
        """Whether an app was named with ``-A`` or handed in by the calling program."""
        return bool(self.app_path) or self.app is not None


def load_app(invocation: Invocation) -> celeriac.Celeriac:
    """Return the app as `import_app` does, after passing it the values of its own command-line options."""
    app = import_app(invocation)
    if invocation.loader and not hasattr(app, "loader_cls"):  # only the compatibility package's apps have loaders
        notice(invocation, "--loader has no effect: use --config, or config_from_object in the app.")
    apply_user_options(app)
    return app


@contextmanager
def using_app(invocation: Invocation) -> Iterator[celeriac.Celeriac]:
    """Load the app, and close it after the block. In the block, its task modules are found in the working directory."""
    with closing(load_app(invocation)) as app, cwd_in_path():
        yield app


def is_app_imported(invocation: Invocation) -> bool:
    """Return whether the app has been imported already.

    The calling program may have imported it. The parser also does so if it meets an option that the app may have added.
    """
    return invocation.app is not None or invocation.app_path.partition(":")[0] in sys.modules


def import_app(invocation: Invocation) -> celeriac.Celeriac:
    """Load the app given by ``-A`` and make it current. Without ``-A``, use the default app and print a notice."""
    ctx = click.get_current_context(silent=True)
    loaded: dict[str, celeriac.Celeriac] = {} if ctx is None else ctx.meta.setdefault("celeriac.apps", {})
    if invocation.app_path not in loaded:
        loaded[invocation.app_path] = _import_app(invocation)
    return loaded[invocation.app_path]


def _import_app(invocation: Invocation) -> celeriac.Celeriac:
    if invocation.app is not None:
        return invocation.app
    if not invocation.app_path:
        return _default_app(invocation)

    try:
        app = find_app(invocation.app_path)
    except AppNotFound as exc:
        message = f"{invocation.app_source} {invocation.app_path}: {exc.message}"
        raise CommandError(message, exc.hint, EXIT_SOFTWARE if exc.details else EXIT_USAGE, exc.details) from exc

    app.set_current()
    _read_settings(app, invocation.config)
    return app


def _read_settings(app: celeriac.Celeriac, config: str = "") -> None:
    """Load the app's configuration now, so that errors are reported before the command does anything."""
    try:
        with cwd_in_path():
            if config:
                app.add_defaults(read_source(resolve(config)))
            # The settings are read on their first use.
            len(app.conf)
    except CeleriacError:
        raise
    except Exception as exc:
        raise CommandError(
            f"The app's configuration could not be imported: {type(exc).__name__}: {exc}",
            "Correct the module, or the value passed to config_from_object or --config.",
            # Any other error may be transient, as when the module reads its secrets from a server. It does not get the
            # exit code of a wrong configuration, because a restart may help.
            EXIT_CONFIG if isinstance(exc, (ImportError, SyntaxError)) else EXIT_SOFTWARE,
            user_traceback(exc),
        ) from exc


def _default_app(invocation: Invocation) -> celeriac.Celeriac:
    app: celeriac.Celeriac = get_current_app()
    # `is_fallback` marks an app that Celeriac has created because the program has none, and sending a task with such an
    # app is refused. The command line has its own rules for that case, below.
    app._celeriac.is_fallback = False
    app.conf.pin_directory()
    _read_settings(app)

    # The rest applies only to the default app with its default broker, the file celeriac.db. The current app may be
    # another one, because a program may have made its own app current before it runs the command line.
    if app.main != "default" or app.conf["broker_url"] != app.conf.defaults["broker_url"]:
        return app
    if not app.conf["broker_in_file"]:
        return app

    where = Path.cwd()
    if _needs_store() and not app.conf["result_backend"] and app._celeriac.operations.servers.missing_database():
        raise CommandError(
            f"No app was named, and {where} has no database celeriac.db.",
            "Name your app before the command, as in `celeriac -A proj COMMAND`, or set CELERY_APP.",
            EXIT_USAGE,
        )
    if not invocation.quiet:
        click.echo(f"No -A given: using the default app, with the database celeriac.db in {where}.", err=True)
    return app


def _needs_store() -> bool:
    """Return whether the running command makes sense only with a store that exists already.

    Without one, a command such as ``queues`` would create an empty database and report on that.
    """
    ctx = click.get_current_context(silent=True)
    command = None if ctx is None else ctx.find_root().invoked_subcommand
    built_in = {found.name.replace("_", "-") for found in pkgutil.iter_modules(commands.__path__)}
    return command in built_in - _USEFUL_WITHOUT_STORE


def load_tasks(app: celeriac.Celeriac) -> list[str]:
    """Import the app's task modules and return the names of the user's tasks."""
    try:
        registry = app._celeriac.load_tasks()
    except CeleriacError:
        raise
    except Exception as exc:
        raise CommandError(
            f"A task module could not be imported: {type(exc).__name__}: {exc}",
            "Correct the module, or remove it from `imports` and `include`.",
            EXIT_SOFTWARE,
            user_traceback(exc),
        ) from exc
    return sorted(name for name in registry if not name.startswith(BUILT_IN_PREFIXES))


def notice(invocation: Invocation, text: str) -> None:
    """Print a notice to standard error, unless ``-q`` was given."""
    if not invocation.quiet:
        click.echo(click.style(text, fg="yellow"), err=True)


def suggest_command(arguments: str) -> str:
    """Return a command line that the user can copy: this program, its ``-A`` option, and the given arguments."""
    ctx = click.get_current_context(silent=True)
    if ctx is None:
        return escape_controls(f"celeriac {arguments}")
    root = ctx.find_root()
    invocation = root.obj
    parts = [root.command_path]
    if isinstance(invocation, Invocation) and invocation.app_path and invocation.app_source == "-A":
        parts += ["-A", quote(invocation.app_path)]
    return escape_controls(" ".join([*parts, arguments]))
