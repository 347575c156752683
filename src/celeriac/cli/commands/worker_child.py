"""The internal ``celeriac worker-child`` command, which runs a child started with exec instead of fork."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click
import msgspec
from msgspec import Struct

from celeriac.cli.command import CliCommand, DeferredRun
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_VARIABLE = "CELERIAC_CHILD_EXTRAS"


class _Extras(Struct, frozen=True):
    settings: dict[str, Any]
    include: list[str]


def apply_extras(app: Celeriac, settings: dict[str, Any], include: Sequence[str]) -> None:
    """Apply the settings and modules from the worker's command line, and export them to subprocesses."""
    for name, value in settings.items():
        app.conf[name] = value
    if include:
        app.conf["include"] = (*app.conf["include"], *include)
    if settings or include:
        os.environ[_VARIABLE] = msgspec.json.encode(_Extras(settings, list(include))).decode()


@click.command("worker-child", cls=CliCommand, hidden=True)
@click.option("--pool", expose_value=False, help="Read by `main`, which patches for gevent or eventlet.")
@click.pass_obj
def worker_child(invocation: Invocation) -> DeferredRun:
    """Run one child process of a worker."""
    app = load_app(invocation)
    text = os.environ.get(_VARIABLE)
    if text:
        extras = msgspec.json.decode(text, type=_Extras)
        apply_extras(app, extras.settings, extras.include)

    def run() -> int:
        from celeriac.settings.serializers import key_ring_names
        from celeriac.worker.child.main import run_exec_child

        with cwd_in_path():
            return run_exec_child(app, key_ring_names(app.conf))

    return DeferredRun(run)
