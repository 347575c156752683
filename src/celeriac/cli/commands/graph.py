"""Draw the bootsteps or the workers as a Graphviz graph.

As in Celery, each bootstep belongs to one of the two blueprints ``worker`` and ``consumer``. It may require other
bootsteps of the app, and built-in parts of the worker.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise

import click

from celeriac._core.model.stores.urls import mask_url
from celeriac._settings.addresses import backend_url, broker_url
from celeriac.app.base import Celeriac
from celeriac.cli.command import CliGroup, OverridableCommand
from celeriac.cli.find_app import cwd_in_path
from celeriac.cli.invocation import Invocation, load_app
from celeriac.cli.remote import DEFAULT_TIMEOUT_S, RemoteOptions, broadcast_command, error_of
from celeriac.utils.graph import Arrow, Drawing
from celeriac.worker.bootsteps.blueprint import built_in_name, label_of, requirements_of, resolve_bootsteps

_EPILOG = """
\b
Examples:
  celeriac -A proj graph bootsteps | dot -Tpng -o bootsteps.png
  celeriac -A proj graph workers
  celeriac -A proj graph workers nodes:w1,w2 threads:4,8
"""

_BLUEPRINTS = ("worker", "consumer")
_WORKER_ARGUMENTS = ("nodes", "threads", "broker", "backend", "wmax", "tmax", "generic", "enumerate")
_WORKERS_MAX = 4
_SLOTS_MAX = 3


class _Graph:
    """A drawing under construction, whose boxes are identified by keys."""

    def __init__(self) -> None:
        self._labels: dict[object, str] = {}
        self._arrows: list[tuple[object, object]] = []

    def add(self, key: object, label: str, *targets: object) -> None:
        """Add a box, with an arrow to each of `targets`. A box that exists already keeps its first label."""
        self._labels.setdefault(key, label)
        self._arrows += [(key, target) for target in targets]

    def dot(self, name: str) -> str:
        index = {key: number for number, key in enumerate(self._labels)}
        arrows = [Arrow(index[start], index[end]) for start, end in dict.fromkeys(self._arrows)]
        return Drawing(list(self._labels.values()), arrows).dot(name)


@click.group(cls=CliGroup, epilog=_EPILOG)
def graph() -> None:
    """Draw the bootsteps or the workers as a Graphviz graph."""


@graph.command(cls=OverridableCommand)
@click.argument("blueprints", nargs=-1, type=click.Choice(_BLUEPRINTS), metavar="[worker] [consumer]")
@click.pass_obj
def bootsteps(invocation: Invocation, /, blueprints: Sequence[str]) -> None:
    """Draw the app's bootsteps. An arrow points to what must start first."""
    app = load_app(invocation)
    drawn = _Graph()

    with cwd_in_path():
        app._celeriac.load_tasks()
        shown = [name for name in _BLUEPRINTS if name in (blueprints or _BLUEPRINTS)]
        for name in shown:
            resolved = resolve_bootsteps(app.steps[name], f'app.steps["{name}"]')
            drawn.add(name, name.capitalize(), *resolved)
            for bootstep, needed in resolved.items():
                parts = [part for entry in requirements_of(bootstep) if (part := built_in_name(entry))]
                drawn.add(bootstep, label_of(bootstep), *needed, *parts)
                for part in parts:
                    drawn.add(part, f"{part} (built in)")

    # Add an arrow from the consumer blueprint to the worker blueprint. Both boxes exist, so the empty label is unused.
    for first, second in pairwise(shown):
        drawn.add(second, "", first)
    click.echo(drawn.dot("bootsteps"))


@graph.command(cls=OverridableCommand)
@click.option(
    "-t",
    "--timeout",
    "timeout_s",
    type=click.FloatRange(min=0),
    default=DEFAULT_TIMEOUT_S,
    metavar="SECONDS",
    help=f"Maximum time to wait for the workers. [default: {DEFAULT_TIMEOUT_S:g}]",
)
@click.argument("words", nargs=-1, metavar="[NAME:VALUE]...")
@click.pass_obj
def workers(invocation: Invocation, /, words: Sequence[str], timeout_s: float) -> None:
    """Draw the workers that are online, with their broker and result store.

    \b
    nodes:A,B threads:N,M   draw these workers instead of asking the running ones
    broker:URL backend:URL  draw these stores instead of the app's
    wmax:N tmax:N           draw at most N workers (4) and N slots of each (3)
    generic                 leave out names and URLs
    enumerate               number the slots
    """  # noqa: D301 - click keeps the lines that follow \b
    given = {name: value for name, _, value in (word.partition(":") for word in words)}
    if unknown := given.keys() - set(_WORKER_ARGUMENTS):
        raise click.UsageError(f"Unknown argument {min(unknown)!r}; use {', '.join(_WORKER_ARGUMENTS)}.")

    app = load_app(invocation)
    if given.get("nodes"):
        slots = _given_slots(given["nodes"], given.get("threads", ""))
    else:
        slots = _live_slots(app, timeout_s)

    stores = {
        "Broker": given.get("broker") or broker_url(app.conf),
        "Result store": given.get("backend") or str(backend_url(app.conf)),
    }
    stores = {name: url for name, url in stores.items() if url.partition(":")[0] != "disabled"}

    click.echo(_draw_workers(slots, stores, given).dot("workers"))


def _given_slots(nodes: str, threads: str) -> dict[str, int]:
    """Return the number of slots by node, from two comma-separated lists. A node without a number has none."""
    counts = iter([_count("threads", word) for word in threads.split(",") if word])
    return {node: next(counts, 0) for node in nodes.split(",")}


def _live_slots(app: Celeriac, timeout_s: float) -> dict[str, int]:
    """Return the number of slots of each worker that answers."""
    answers = broadcast_command(app, "stats", {}, RemoteOptions(timeout_s)).answers
    return {node: stats["pool"].get("max-concurrency") or 0 for node, stats in answers.items() if not error_of(stats)}


def _draw_workers(slots: Mapping[str, int], stores: Mapping[str, str], given: Mapping[str, str]) -> _Graph:
    is_generic = "generic" in given
    workers_max = _count("wmax", given.get("wmax", _WORKERS_MAX))
    slots_max = _count("tmax", given.get("tmax", _SLOTS_MAX))

    drawn = _Graph()
    for name, url in stores.items():
        drawn.add(name, name if is_generic else f"{name}\n{mask_url(url)}")

    for node, count in list(slots.items())[:workers_max]:
        drawn.add(("worker", node), "Worker" if is_generic else node, *stores)
        for slot in range(1, min(count, slots_max) + 1):
            drawn.add(("slot", node, slot), f"Slot {slot}" if "enumerate" in given else "Slot", ("worker", node))
        if count > slots_max:
            drawn.add(("more", node), f"{count - slots_max} more", ("worker", node))
    if len(slots) > workers_max:
        drawn.add("more", f"{len(slots) - workers_max} more workers", *stores)
    return drawn


def _count(name: str, value: str | int) -> int:
    if not str(value).isdecimal():
        raise click.UsageError(f"{name}:{value} is not a number.")
    return int(value)
