"""The live table of ``celeriac events``. This module imports `rich`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from celeriac._core.model.states import FAILURE, RETRY, REVOKED, STARTED, SUCCESS
from celeriac._core.rules.durations import format_duration
from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.commands.events.keys import KeyCommands, reading_keys
from celeriac.cli.invocation import Invocation
from celeriac.cli.output.tables import count, make_display, shorten, table
from celeriac.events.dumper import one_line
from celeriac.events.state import State, Task

_STYLES = {SUCCESS: "green", STARTED: "cyan", FAILURE: "red", RETRY: "yellow", REVOKED: "magenta"}
_AROUND = 7
"""Number of screen lines not available for task and worker rows."""


@contextmanager
def live(invocation: Invocation, state: State, freq_s: float, keys: KeyCommands) -> Iterator[None]:
    """Show workers and recent tasks until the block exits. A thread redraws them every `freq_s` seconds."""
    console = make_display(invocation).console

    def draw() -> Group:
        rows_max = max(1, console.height - len(state.workers) - _AROUND)
        footer = Text(escape_controls(keys.footer(), keeps_lines=True))
        details = keys.details()
        if details is not None:
            lines = Text(escape_controls(details, keeps_lines=True)).wrap(console, console.width)
            # Keep the title and the end, where a traceback says the most.
            return Group(*lines[:2], *lines[2:][-max(1, console.height - 4) :], Text(), footer)

        tasks = _tasks(state, rows_max, keys.selected)
        totals = f"\n{state.event_count:,} events, {state.task_count:,} tasks. Press Ctrl-C to exit."
        return Group(_workers(state), Text(), tasks, Text(totals, style="dim"), footer)

    def on_key(key: str) -> None:
        keys.press(key)
        screen.refresh()

    screen = Live(console=console, screen=True, refresh_per_second=1 / freq_s, get_renderable=draw)
    with screen, reading_keys(on_key):
        yield


def _workers(state: State) -> Table:
    rows = table(
        ("node", False), ("state", False), ("running", True), ("done", True), ("load", False), ("last seen", True)
    )

    now = time.time()
    for worker in sorted(state.freeze_while(lambda: list(state.workers.values())), key=lambda one: one.hostname):
        style = "green" if worker.alive else "red"
        load = " ".join(f"{load:.2f}" for load in worker.loadavg or ())
        last_seen = f"{format_duration(max(0.0, now - worker.heartbeats[-1]))} ago" if worker.heartbeats else "-"
        rows.add_row(
            Text(shorten(worker.hostname)),
            Text(worker.status_string.lower(), style=style),
            count(worker.active or 0),
            count(worker.processed or 0),
            Text(load),
            Text(last_seen),
        )
    return rows


def _tasks(state: State, rows_max: int, selected: Task | None) -> Table:
    rows = table(("task", False), ("id", False), ("state", False), ("node", False), ("result", False))

    tasks = [task for _, task in state.tasks_by_time()]
    # Scroll down just far enough to show the selected task.
    end = max(rows_max, next((index + 1 for index, task in enumerate(tasks) if task is selected), 0))
    for task in tasks[end - rows_max : end]:
        rows.add_row(
            Text(shorten(task.name or "?"), overflow="ellipsis", no_wrap=True),
            Text(str(task.uuid), no_wrap=True),
            Text(task.state.lower(), style=_STYLES.get(task.state, "")),
            Text(shorten(task.worker.hostname) if task.worker is not None else "-", no_wrap=True),
            Text(_outcome(task), overflow="ellipsis", no_wrap=True),
            style="reverse" if task is selected else None,
        )
    return rows


def _outcome(task: Task) -> str:
    runtime = f" in {task.runtime:.3f} s" if isinstance(task.runtime, float) else ""
    if task.state == SUCCESS:
        return f"{one_line(task.result)}{runtime}"
    return one_line(task.exception) if task.exception else f"{one_line(task.args)} {one_line(task.kwargs)}"
