"""Start a Python shell with the app and its tasks loaded."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import click

from celeriac import canvas
from celeriac._core.model.advice.extras import pip_command
from celeriac._core.model.errors import MissingDependency
from celeriac.app import exports
from celeriac.cli.command import OverridableCommand, ignored_option
from celeriac.cli.invocation import Invocation, load_app

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_EPILOG = """
\b
Examples:
  celeriac -A proj shell
  >>> add.delay(2, 3).get()
  echo 'print(sorted(app.tasks))' | celeriac -A proj shell --python

\b
Preloaded names: app (also as celery), each task by the last part of its name, AsyncResult,
and the canvas primitives chain, chord, group, signature, chunks, xmap and xstarmap.
"""

_CANVAS = ("chain", "chord", "chunks", "group", "signature", "subtask", "xmap", "xstarmap")
_PACKAGES = {"ipython": "IPython", "bpython": "bpython"}
"""The package required by each optional shell."""


@click.command(cls=OverridableCommand, epilog=_EPILOG)
@click.option("-P", "--python", "kind", flag_value="python", help="Use plain Python.")
@click.option("-I", "--ipython", "kind", flag_value="ipython", help="Use IPython.")
@click.option("-B", "--bpython", "kind", flag_value="bpython", help="Use bpython.")
@click.option("-T", "--without-tasks", is_flag=True, help="Do not preload the tasks.")
@ignored_option("--eventlet", why="the shell is not patched; call eventlet.monkey_patch() in it")
@ignored_option("--gevent", why="the shell is not patched; call gevent.monkey.patch_all() in it")
@click.pass_obj
def shell(invocation: Invocation, /, kind: str | None, without_tasks: bool) -> int:
    """Start a Python shell with the app and its tasks loaded. Uses IPython or bpython if installed."""
    app = load_app(invocation)
    if kind is None:
        kind = _best()
    elif kind in _PACKAGES and importlib.util.find_spec(_PACKAGES[kind]) is None:
        raise MissingDependency(f"{_PACKAGES[kind]} is not installed (--python needs no package)", pip_command(kind))
    names = namespace(app, with_tasks=not without_tasks)
    banner = "" if invocation.quiet else _banner(app)
    _SHELLS[kind](names, banner)
    return 0


def _best() -> str:
    """Choose the best installed shell. Piped input always gets plain Python."""
    if sys.stdin.isatty():
        for kind, package in _PACKAGES.items():
            if importlib.util.find_spec(package) is not None:
                return kind
    return "python"


def namespace(app: Celeriac, *, with_tasks: bool) -> dict[str, Any]:
    """Build the shell's namespace. If tasks share a short name, the first by full name gets it."""
    names: dict[str, Any] = {}
    if with_tasks:
        tasks: Mapping[str, Any] = app._celeriac.load_tasks()
        for name in sorted(tasks, reverse=True):
            short = name.rpartition(".")[2]
            if short.isidentifier():
                names[short] = tasks[name]

    names |= {name: getattr(canvas, name) for name in _CANVAS}
    for name in exports.__all__:
        names.setdefault(name, getattr(exports, name))

    # Added last, so that a task with one of these names cannot shadow the app.
    return {**names, "app": app, "celery": app}


def _banner(app: Celeriac) -> str:
    return f"Python {sys.version.split()[0]}, {app!r}\nPreloaded: app, its tasks, AsyncResult, {', '.join(_CANVAS)}"


def _python(names: dict[str, Any], banner: str) -> None:
    import code

    if sys.stdin.isatty():
        _complete(names)
    else:
        # With piped input, show no banner or prompts.
        banner = ""
        sys.ps1 = ""
        sys.ps2 = ""
    code.interact(banner=banner, local=names, exitmsg="")


def _complete(names: dict[str, Any]) -> None:
    """Enable tab completion if readline is available."""
    try:
        readline: Any = importlib.import_module("readline")
    except ImportError:
        return
    import rlcompleter

    readline.set_completer(rlcompleter.Completer(names).complete)
    readline.parse_and_bind("tab: complete")


def _ipython(names: dict[str, Any], banner: str) -> None:
    ipython: Any = importlib.import_module("IPython")
    config: Any = importlib.import_module("traitlets.config").Config()
    config.TerminalInteractiveShell.banner1 = f"{banner}\n"
    ipython.start_ipython(argv=[], user_ns=names, config=config)


def _bpython(names: dict[str, Any], banner: str) -> None:
    bpython: Any = importlib.import_module("bpython")
    bpython.embed(locals_=names, banner=banner)


_SHELLS: dict[str, Callable[[dict[str, Any], str], None]] = {
    "python": _python,
    "ipython": _ipython,
    "bpython": _bpython,
}
