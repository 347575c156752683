"""Check Celery settings for compatibility."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from celeriac._core.rules.wording import counted, listed
from celeriac._settings.sources import resolve
from celeriac._settings.upgrade import SettingFinding, SettingsReview, SettingVerdict, detect_namespace, review
from celeriac.cli.command import CliGroup, OverridableCommand, ignored_option, json_option
from celeriac.cli.failure import EXIT_FAILED, EXIT_SOFTWARE, EXIT_USAGE, CommandError
from celeriac.cli.find_app import cwd_in_path, user_traceback
from celeriac.cli.invocation import Invocation, load_app
from celeriac.cli.output.as_data import dump

_EPILOG = """
\b
Examples:
  celeriac upgrade settings celeryconfig.py          a file
  celeriac upgrade settings proj.celeryconfig        a module
  celeriac upgrade settings proj.config:Production   a class or a dict in it
  celeriac upgrade settings mysite/settings.py       Django settings with the CELERY_ prefix
  celeriac -A proj upgrade settings                  the effective settings of an app

\b
The report has up to six sections:
  rejected         the app will not start with these; a replacement is shown
  no effect yet    these belong to features that are not implemented yet
  not needed       keep or delete these; the report shows what replaces them
  in effect        these work, including under their old names
  your own         custom names, which remain available in app.conf
  not set          defaults that differ from Celery's, and how to restore them

\b
Exit codes: 0 the configuration works unchanged, 1 a setting is rejected or has no effect yet,
2 there is no such file or module, 70 it raised an error.
"""

_TITLES: tuple[tuple[SettingVerdict, str], ...] = (
    ("refused", "Rejected: the app will not start with these"),
    ("later", "No effect yet"),
    ("moot", "Not needed: keep or delete"),
    ("used", "In effect"),
)
_OWN_MAX = 12
"""Maximum number of custom names listed; Django settings have hundreds."""


@click.group(cls=CliGroup, epilog="Example: celeriac upgrade settings celeryconfig.py")
def upgrade() -> None:
    """Check a Celery project for compatibility."""


@upgrade.command(cls=OverridableCommand, epilog=_EPILOG)
@click.argument("source", required=False)
@click.option(
    "--namespace",
    metavar="NAME",
    help="Read only names that begin with NAME_, as in config_from_object. [default: detected; '' for none]",
)
@json_option
@ignored_option("--django", why="Django's namespace is detected, or given with --namespace")
@ignored_option("--compat", why="the file is only checked, and old names keep working")
@ignored_option("--no-backup", why="the file is only checked, never modified")
@click.pass_obj
def settings(invocation: Invocation, /, source: str | None, namespace: str | None, wants_json: bool) -> int:
    """Check the Celery settings in SOURCE: a file, a module, or a class or dict in one. Nothing is modified."""
    if source is None:
        if not invocation.app_path:
            raise CommandError(
                "No settings to check were given.",
                "Name a file or module, or an app: -A proj upgrade settings.",
                EXIT_USAGE,
            )
        found = load_app(invocation).conf.without_defaults()
        source = f"the app {invocation.app_path}"
    else:
        found = _read(source)
        namespace = detect_namespace(found) if namespace is None else namespace

    answer = review(found, namespace or None)
    if wants_json:
        click.echo(dump(_as_data(answer)))
    else:
        _show(answer, f"{source}, names that begin with {namespace.rstrip('_')}_" if namespace else source)
    return 0 if answer.can_move else EXIT_FAILED


def _read(source: str) -> Any:
    """Load the module, class or mapping that `source` names, or raise `CommandError`."""
    path, _, attribute = source.partition(":")
    try:
        with cwd_in_path():
            if not path.endswith(".py"):
                return resolve(source)
            module = _run_file(Path(path))
            return getattr(module, attribute) if attribute else module
    except FileNotFoundError as exc:
        raise CommandError(f"There is no file {path}.", "Name a file that exists, or a module.", EXIT_USAGE) from exc
    except ModuleNotFoundError as exc:
        if exc.name is not None and path.startswith(exc.name):
            hint = "Change to the project's directory, or name the file: celeriac upgrade settings path/to/settings.py"
            raise CommandError(f"There is no module {path!r} here.", hint, EXIT_USAGE) from exc
        hint = "Run this in the environment of the project, where its imports work."
        raise CommandError(f"{source} imports {exc.name!r}, which was not found.", hint, EXIT_SOFTWARE) from exc
    except AttributeError as exc:
        if attribute and f"no attribute {attribute!r}" in str(exc):
            raise CommandError(f"{path} has no {attribute!r}.", "Check the name.", EXIT_USAGE) from exc
        raise _source_error(source, exc, user_traceback(exc)) from exc
    except Exception as exc:
        raise _source_error(source, exc, user_traceback(exc)) from exc


def _source_error(source: str, error: Exception, traceback: str) -> CommandError:
    what = f"{source} raised {type(error).__name__}: {error}"
    return CommandError(what, "Correct the module; the traceback above shows the line.", EXIT_SOFTWARE, traceback)


def _run_file(path: Path) -> Any:
    """Execute a file as a module, with its directory on the import path. May raise `FileNotFoundError`."""
    if not path.is_file():
        raise FileNotFoundError(path)
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)

    folder = str(path.resolve().parent)
    sys.path.append(folder)
    try:
        spec.loader.exec_module(module)
    finally:
        sys.path.remove(folder)
    return module


def _show(answer: SettingsReview, source: str) -> None:
    """Print the review, starting with the settings that need attention."""
    own = answer.of("own")
    click.echo(f"{source}: {counted(len(answer.findings) - len(own), 'setting')}")
    if answer.error:
        click.echo(f"\n{click.style('Configuration rejected', bold=True)}: {answer.error}")

    for verdict, title in _TITLES:
        found = answer.of(verdict)
        if found:
            click.echo(f"\n{click.style(title, bold=True)} ({len(found)})")
            _lines([(one.written, _describe(one)) for one in found])

    if own:
        names = listed((one.written for one in own), _OWN_MAX)
        click.echo(f"\n{click.style('Your own', bold=True)} ({len(own)}): {names}")

    if answer.differences:
        click.echo(f"\n{click.style('Not set, and different from Celery', bold=True)}")
        _lines(
            [
                (
                    one.name,
                    f"{one.celery}; here {one.here}{f'. To match Celery: {one.as_celery}' if one.as_celery else ''}",
                )
                for one in answer.differences
            ]
        )

    click.echo(f"\n{_summary(answer)}")


def _summary(answer: SettingsReview) -> str:
    if answer.can_move:
        return "This configuration works unchanged."
    refused = bool(answer.error or answer.of("refused"))
    if refused:
        return "Correct the rejected settings; the rest can stay as they are."
    return "This configuration loads, but some settings have no effect yet. See docs/celery/features.md."


def _describe(one: SettingFinding) -> str:
    if one.verdict != "used" or one.written == one.name:
        return one.explanation
    return f"{one.name}: {one.explanation}"


def _lines(rows: Sequence[tuple[str, str]]) -> None:
    width = max(len(name) for name, _ in rows)
    for name, explanation in rows:
        click.echo(f"  {name:<{width}}  {explanation}")


def _as_data(answer: SettingsReview) -> dict[str, Any]:
    return {
        "can_move": answer.can_move,
        "trouble": answer.error or None,
        "settings": [
            {"written": one.written, "name": one.name, "verdict": one.verdict, "words": one.explanation}
            for one in answer.findings
        ],
        "differences": [
            {"name": one.name, "celery": one.celery, "here": one.here, "as_celery": one.as_celery or None}
            for one in answer.differences
        ],
    }
