"""Print versions, settings and queues for a bug report."""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from celeriac import __version__
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.marks.internal_tasks import BUILT_IN_PREFIXES
from celeriac._core.model.stores.urls import mask_url
from celeriac._settings.addresses import broker_url, database_file
from celeriac.cli.admin import open_operations
from celeriac.cli.command import CliCommand
from celeriac.cli.failure import EXIT_UNAVAILABLE, CommandError
from celeriac.cli.invocation import Invocation, load_app

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_PACKAGES = ("msgspec", "click", "rich")
_TASKS_MAX = 200
"""Maximum number of task names listed, to keep the report readable."""


@click.command(cls=CliCommand)
@click.pass_obj
def report(invocation: Invocation) -> int:
    """Print versions, settings and queues for a bug report. Passwords and keys are hidden."""
    app = load_app(invocation)
    failed = False

    for title, lines in (
        ("software", _software()),
        ("app", _app(invocation, app)),
        ("settings", _settings(app)),
        ("broker", _broker(app)),
        ("results", _backend(app)),
        ("queues", _queues(app)),
    ):
        click.echo(f"{title}:")
        try:
            for line in lines:
                click.echo(f"  {line}")
        except (CeleriacError, CommandError) as exc:
            failed = True
            click.echo(f"  not available: {exc}")
    return EXIT_UNAVAILABLE if failed else 0


def _software() -> Iterator[str]:
    yield f"celeriac: {__version__} ({Path(__file__).parents[2]})"
    yield f"python: {platform.python_version()} {platform.python_implementation()} ({sys.executable})"
    yield f"platform: {platform.platform()}, {os.cpu_count()} cores"
    for name in _PACKAGES:
        yield f"{name}: {metadata.version(name)}"


def _app(invocation: Invocation, app: Celeriac) -> Iterator[str]:
    yield f"name: {app.main or 'default'}{f' (-A {invocation.app_path})' if invocation.app_path else ''}"
    try:
        names = sorted(name for name in app._celeriac.load_tasks() if not name.startswith(BUILT_IN_PREFIXES))
    except Exception as exc:  # noqa: BLE001 - see below
        # The report must work even when the bug being reported breaks the import.
        yield f"tasks: importing them raised {type(exc).__name__}: {exc}"
        return
    shown = ", ".join(names[:_TASKS_MAX])
    yield f"tasks ({len(names)}): {shown or '-'}{' ...' if len(names) > _TASKS_MAX else ''}"


def _settings(app: Celeriac) -> Iterator[str]:
    text = app.conf.humanize(with_defaults=False, censored=True)
    yield from text.splitlines() or ("all defaults",)


def _facts(facts: Any) -> Iterator[str]:
    for name, value in msgspec.structs.asdict(facts).items():
        yield f"{name}: {mask_url(value) if isinstance(value, str) else value}"


def _broker(app: Celeriac) -> Iterator[str]:
    address = broker_url(app.conf)
    yield f"address: {mask_url(address)}"
    file = database_file(address, app.conf.resolve_path())
    if file:
        yield f"file: {file}"
    yield from _facts(app._celeriac.operations.servers.broker_facts())


def _backend(app: Celeriac) -> Iterator[str]:
    facts = app._celeriac.operations.servers.backend_facts()
    if facts is None:
        yield "disabled"
        return
    yield from _facts(facts)


def _queues(app: Celeriac) -> Iterator[str]:
    if app._celeriac.operations.servers.missing_database():
        yield "the database does not exist yet"
        return
    depths = open_operations(app).queues.list()
    for depth in depths:
        counts = ", ".join(
            f"{name} {value}" for name, value in msgspec.structs.asdict(depth).items() if name != "queue"
        )
        yield f"{depth.queue}: {counts}"
    if not depths:
        yield "none"
