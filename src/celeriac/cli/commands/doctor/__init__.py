"""Check a project, its packages, its servers and its waiting work.

The command first parses the source files without running them, and collects their facts in a `Source`. It then imports
the app, and passes both to the checks in the other modules of this package. Each check yields a `Finding` for each line
of the report.
"""

from __future__ import annotations

import base64
import csv
import hashlib
import importlib
import os
import re
import sys
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import redirect_stdout
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

import click
from msgspec import Struct

from celeriac._core.model.errors import CeleriacWarning
from celeriac._core.rules.wording import counted
from celeriac.cli.command import CliCommand, json_option
from celeriac.cli.commands.doctor.source_checks import Finding, Level, Source
from celeriac.cli.failure import EXIT_FAILED
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation
from celeriac.cli.output.as_data import dump
from celeriac.cli.output.text import in_clauses
from celeriac.cli.typed_options import pass_group

if TYPE_CHECKING:
    from celeriac.cli.commands.doctor.app_checks import Loaded

_EPILOG = """
\b
Examples:
  celeriac -A proj doctor                  the current directory, the app and its servers
  celeriac -A proj doctor --replay         before a deploy; also suspended durable tasks
  celeriac -A proj doctor --no-servers src
  celeriac doctor                          only the files; the project is not imported

\b
error    this does not work
warning  this works differently than in Celery, or can lose or hold up tasks
note     a setting to know about, or something that was not checked (celeriac -q hides notes)

Exit code: 0, or 1 if there is an error (with --strict, also a warning).
"""

_SKIPPED = frozenset({"node_modules", "site-packages", "build", "__pycache__"})
_TESTS = frozenset({"test", "tests", "testing"})
_REQUIRES_CELERY = re.compile(r"celery(?![\w.-])", re.IGNORECASE)
_GUIDE = 'see "Installing the compatibility package" in docs/celery/switching.md'
_TYPED_JSON_SINCE = (5, 3)
_KNOWN_DIFFERENCES = {
    "dvc-task": (
        "DVC's queue of experiments does not work on Celeriac, because it reads the files of kombu's transport; "
        "install DVC in an environment of its own, with Celery"
    ),
    "celery-redis-prometheus": (
        "On Celeriac, its queue length leaves out delayed tasks, and short tasks often get no queue label; "
        "use the metrics of `celeriac console`, which docs/operating/monitoring.md describes"
    ),
}
"""By distribution: what differs from Celery although nothing in its source shows it, and the fix."""


class _ServerChecks(Struct, frozen=True):
    """The options that say whether and how the servers and the stored work are checked."""

    no_servers: bool
    timeout_s: float
    sample: int
    peek: bool
    replay: bool


@click.command(cls=CliCommand, epilog=_EPILOG)
@click.argument("paths", nargs=-1, type=click.Path(exists=True, path_type=Path))
@click.option("--no-servers", is_flag=True, help="Do not connect to the broker and the result store.")
@click.option(
    "-t",
    "--timeout",
    "timeout_s",
    type=click.FloatRange(min=0, max=3600),
    metavar="SECONDS",
    default=2.0,
    show_default=True,
    help="Maximum time to wait for the workers' replies.",
)
@click.option(
    "--sample",
    type=click.IntRange(min=1, max=1_000_000),
    metavar="COUNT",
    default=1000,
    show_default=True,
    help="Stored calls to read of each queue and state, and journals to replay.",
)
@click.option("--peek", is_flag=True, help="On RabbitMQ, read the waiting calls too. That redelivers or reorders them.")
@click.option("--replay", is_flag=True, help="Replay suspended durable tasks. Only their code outside steps runs.")
@click.option("--strict", is_flag=True, help="Exit with 1 also if there are warnings.")
@json_option
@pass_group("servers", _ServerChecks)
@click.pass_obj
def doctor(
    invocation: Invocation, /, paths: Sequence[Path], servers: _ServerChecks, strict: bool, wants_json: bool
) -> int:
    """Check the project in PATHS, the installed packages that depend on Celery, the servers and the stored calls. No task is run."""
    source = Source()
    # `own` has the project's files. The other files that are read belong to installed packages that depend on Celery.
    own = dict.fromkeys(file for path in paths or [Path()] for file in _project_files(path.resolve()))
    for file in (*(file for file in _package_files() if file not in own), *own):
        source.read(file, is_own=file in own)

    # Whatever the project prints on import goes to standard error, so that standard output has only the report.
    # Celeriac's warnings are silenced, because the findings say the same and add the file and the line.
    with redirect_stdout(sys.stderr), warnings.catch_warnings():
        warnings.simplefilter("ignore", CeleriacWarning)
        found = list(dict.fromkeys(_check(invocation, source, servers)))

    levels = get_args(Level)
    found.sort(key=lambda one: (levels.index(one.level), one.location is not None, one.location or ()))
    counts = {level: sum(one.level == level for one in found) for level in levels}
    is_ok = not (counts["error"] or (strict and counts["warning"]))

    if wants_json:
        click.echo(dump({"ok": is_ok, "findings": [_as_data(one) for one in found]}))
    else:
        for one in map(_as_data, found):
            if not (invocation.quiet and one["level"] == "note"):
                where = f"{one['file']}:{one['line']}" if one["file"] else one["check"]
                # In a pipe, a finding stays on one line, so that a filter such as grep passes all of it.
                message = in_clauses(one["message"], indent="    ") if sys.stdout.isatty() else one["message"]
                click.echo(f"{where}: {click.style(one['level'], bold=True)}: {message}")
        click.echo(", ".join(counted(count, level) for level, count in counts.items()))
    return 0 if is_ok else EXIT_FAILED


def _as_data(one: Finding) -> dict[str, Any]:
    file = one.location and one.location.file.removeprefix(f"{Path.cwd()}{os.sep}")
    line = one.location and one.location.line
    return {"level": one.level, "check": one.check, "file": file, "line": line, "message": one.message}


def _check(invocation: Invocation, source: Source, servers: _ServerChecks) -> Iterator[Finding]:
    """Yield all findings. They are collected in three lists:

    - `examined`: about what the import has set up. It needs a Celeriac app that has loaded completely.
    - `found`: about the source files and the settings.
    - `later`: about a failed import, the servers and the stored work. One that repeats an error in `found` is left out.
    """
    from celeriac.cli.commands.doctor.alembic_checks import check_alembic
    from celeriac.cli.commands.doctor.app_checks import Loaded, check_servers, check_settings
    from celeriac.cli.commands.doctor.definition_checks import check_definitions, check_sender, check_start
    from celeriac.cli.commands.doctor.file_checks import check_file_modes
    from celeriac.cli.commands.doctor.loaded_checks import check_loaded
    from celeriac.cli.commands.doctor.option_checks import check_options, check_values
    from celeriac.cli.commands.doctor.release_checks import check_release
    from celeriac.cli.commands.doctor.topology_checks import check_outside_counts, check_topology

    # The app is loaded and examined before `_check_names` imports the compatibility package. After that import, the
    # whole process only warns of mistakes that Celeriac otherwise refuses, so the app's errors could be missed.
    loaded = Loaded(invocation)
    examined: list[Finding] = []
    if loaded.app is not None and not (loaded.failure or loaded.is_celery):
        with cwd_in_path():
            examined += check_loaded(loaded.app, loaded.tasks, source, has_shim="celery._refused" in sys.modules)
            examined += check_definitions(loaded.app, loaded.tasks, source)
            examined += check_values(loaded.app, loaded.tasks, source)
            examined += check_sender(loaded.app, source)

    found = [*source.findings, *_check_packages(), *_check_celery_version()]
    found += _check_names(source, loaded)
    found += check_settings(loaded, source)
    if loaded.app is not None:
        found += check_topology(loaded.app, source)
        found += check_alembic(loaded.app.conf, source.own_files)
        found += check_outside_counts(loaded.app, {} if loaded.is_celery else loaded.tasks)
        found += check_options(loaded.app, loaded.tasks, source)
    yield from found
    yield from examined

    later = [loaded.failure] if loaded.failure else []
    if loaded.app is None:
        reason = "the app cannot be loaded" if later else "name the app with -A"
        yield Finding("note", "app", f"computed settings, servers and queues were not checked: {reason}")
    elif not servers.no_servers:
        later += check_servers(loaded.app, loaded.tasks, source, servers.timeout_s)
        later += check_file_modes(loaded.app.conf)
        if _can_read_work(loaded, later):
            with cwd_in_path():
                later += check_start(loaded.app, loaded.tasks)
                later += check_release(
                    loaded.app, source, sample=servers.sample, peek=servers.peek, replay=servers.replay
                )

    # A name or a setting that is refused in `found` also makes the import or the connection fail. That second error is
    # left out. It is recognized by quoting the message of the first, or by having the same file and line.
    causes = [one for one in found if one.level == "error" and one.location]
    yield from (one for one in later if not any(c.message in one.message or c.location == one.location for c in causes))


def _can_read_work(loaded: Loaded, findings: Sequence[Finding]) -> bool:
    """Return whether the app is a Celeriac app that has loaded completely, and the servers have answered."""
    has_outage = any(one.level == "error" and one.check == "server" for one in findings)
    return not (loaded.failure or loaded.is_celery or has_outage)


def _project_files(path: Path) -> Iterator[Path]:
    if path.is_file():
        yield path
    for folder, below, files in os.walk(path):
        below[:] = sorted(
            name
            for name in below
            if not (name.startswith(".") or name in _SKIPPED or os.path.exists(f"{folder}/{name}/pyvenv.cfg"))  # noqa: PTH110 - Path.exists can raise PermissionError
        )
        yield from (Path(folder, name) for name in sorted(files) if name.endswith(".py"))


def _package_files() -> Iterator[Path]:
    """Yield the modules of the installed packages that require Celery, also through an extra, except their tests."""
    for package in metadata.distributions():
        if any(map(_REQUIRES_CELERY.match, package.requires or ())):
            files = (file for file in package.files or () if file.suffix == ".py" and _TESTS.isdisjoint(file.parts))
            yield from (Path(file.locate()).resolve() for file in files)


def _check_packages() -> Iterator[Finding]:
    """Report the installed packages that are known to work differently than on Celery."""
    for name, difference in _KNOWN_DIFFERENCES.items():
        if any(metadata.distributions(name=name)):
            yield Finding("warning", "install", f"{name} is installed. {difference}")


def _check_celery_version() -> Iterator[Finding]:
    """Report a Celery that cannot read typed JSON values. The compatibility package has the version that it replaced."""
    for package in metadata.distributions(name="celery"):
        version = package.version.partition("+")[0]
        release = tuple(map(int, re.findall(r"\d+", version)[:2]))
        if release < _TYPED_JSON_SINCE:
            text = (
                f"the project has Celery {version}, which reads a datetime, UUID or Decimal from Celeriac as a dict; "
                "upgrade all clients and workers to Celery 5.3 or later first, where such values stop being strings. "
                "If none of them is left, build the compatibility package with CELERY_SHIM_VERSION=5.3.0 or later"
            )
            yield Finding("warning", "install", text)


def _check_names(source: Source, loaded: Loaded) -> Iterator[Finding]:
    """Check the installed ``celery`` package, and the names that the source files import from it.

    The names can be checked only if ``import celery`` gives the compatibility package. Its function `advice` returns
    what to use instead of a name of Celery that it does not provide, and None for any other name.
    """
    # The compatibility package is also a distribution named "celery". Only the suffix of its version tells it apart.
    installed = list(metadata.distributions(name="celery"))
    theirs = [package for package in installed if "+celeriac" not in package.version]
    if any(_is_damaged(package, theirs) for package in installed if package not in theirs):
        text = "the compatibility package is mixed with Celery, or its files were changed; make the environment anew"
        yield Finding("error", "install", f"{text}, and {_GUIDE}")
        return

    try:
        advice: Callable[[str], str | None] = importlib.import_module("celery._refused").advice
    except ImportError:
        if theirs and (loaded.is_celery or (loaded.app is None and any(is_own for *_, is_own in source.names))):
            text = f"the project runs on Celery {theirs[0].version}; change its imports, or install the compatibility package"
            yield Finding("error", "install", f"{text}: {_GUIDE}")
        if source.names:
            text = "the names imported from celery were not checked; put the compatibility package on PYTHONPATH"
            yield Finding("note", "name", text)
        return

    # The names reported so far, by file. A name is reported once in a file, and covers its attributes and parameters.
    seen: defaultdict[str, list[str]] = defaultdict(list)
    for name, location, is_own in source.names:
        instead = advice(name)
        if instead and not any(name == one or name.startswith((f"{one}.", f"{one}(")) for one in seen[location.file]):
            seen[location.file].append(name)
            # In an installed package this is only a warning, because the project may never import that module.
            yield Finding("error" if is_own else "warning", "name", f"{name} is not available: {instead}", location)

    yield from _check_optional_names(source)
    yield from _check_mocks(source, advice)


def _check_optional_names(source: Source) -> Iterator[Finding]:
    """Report the imports that are prepared to fail, but that succeed with a placeholder, which raises when it is used."""
    for name, location in source.optional_names:
        if instead := importlib.import_module("celery._refused").advice_of_placeholder(name):
            text = f"{name} is not available, but its import succeeds, so the fallback does not run"
            yield Finding("warning", "name", f"{text}: {instead}", location)


def _check_mocks(source: Source, advice: Callable[[str], str | None]) -> Iterator[Finding]:
    """Report the mocks of names that the compatibility package has, but that Celeriac does not read."""
    # Some names are only imported by a module of Celery, such as `timedelta` in `celery.schedules`. The *home* of such
    # a name is where that module gets it from. Celeriac's code does not use the imported copy, so a mock of it is lost.
    for name, location in source.patched_names:
        if advice(name) is not None:  # this also imports the module, which may define the name itself
            continue

        if importlib.import_module("celery._defined").is_listed(name):
            text = f"a mock of {name} has no effect, because only Celery's own code used that name"
            yield Finding("warning", "name", f"{text}; patch the name where your code uses it", location)
        elif home := importlib.import_module("celery._imported").home_of(name):
            text = f"a mock of {name} has no effect, because only Celery's own code used that copy of {home}"
            yield Finding("warning", "name", f"{text}; patch the name where your code uses it", location)


def _is_damaged(package: metadata.Distribution, others: Sequence[metadata.Distribution]) -> bool:
    """Return whether a package shares its directory with one of the others, or a module differs from its record."""
    # From Python 3.12 on, `package.files` omits the files that are missing. A row of the record is
    # "celery/__init__.py,sha256=DIGEST,SIZE", with the digest in URL-safe base64 without padding.
    for name, recorded, _ in filter(None, csv.reader((package.read_text("RECORD") or "").splitlines())):
        if name.endswith(".py") and recorded.startswith("sha256="):
            path = Path(str(package.locate_file(name)))
            digest = base64.urlsafe_b64encode(hashlib.sha256(path.read_bytes()).digest()) if path.exists() else b""
            if recorded != f"sha256={digest.decode().rstrip('=')}":
                return True
    return any(other.locate_file("") == package.locate_file("") for other in others)
