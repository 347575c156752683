"""Summarize the log files of workers."""

from __future__ import annotations

import fileinput
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress

import click
import msgspec
from msgspec import Struct

from celeriac._core.runtime.plain_text import escape_controls
from celeriac.cli.command import CliCommand

_EPILOG = """
\b
Examples:
  celeriac logtool stats worker.log
  journalctl -u worker -o cat | celeriac logtool errors

Reads the default text format and JSON lines, from the files or from standard input.
Tasks that do not fail are logged only with -l info.
"""

_TEXT_RECORD = re.compile(r"\[\d{4}-\d\d-\d\d [^\]]*\] (.*)")
_EVENTS = ("received", "retry", "revoked", "ignored", "rejected", "raised expected", "raised unexpected", "succeeded")
"""What a line can say about a task. Of several lines for one id, the one that comes last here counts."""
_ABOUT_TASK = re.compile(rf"Task (\S+?)\[(\S+)\] ({'|'.join(_EVENTS)})\b")
_ERRORS = frozenset({"raised unexpected", "raised expected", "rejected"})
_UNFINISHED = frozenset({"received", "retry"})

_files = click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, allow_dash=True))


class _JsonRecord(Struct):
    time: str
    level: str
    process: str
    message: str
    exception: str = ""


class _Entry(Struct):
    """One log record: its first line, the lines that continue it, and what it says about a task, if anything."""

    line: str
    more: list[str]
    task: str = ""
    task_id: str = ""
    event: str = ""


def _parse(line: str) -> _Entry | None:
    """Return the record that `line` begins, or None if it continues the previous one.

    A record about a task begins like ``[2030-01-31 09:00:00,123: INFO/MainProcess] Task proj.add[ID] received``.
    """
    # A JSON record is rewritten in the text format, so that one pattern reads both.
    more: list[str] = []
    if line.startswith("{"):
        with suppress(msgspec.DecodeError):
            record = msgspec.json.decode(line, type=_JsonRecord)
            first, *more = record.message.split("\n") + record.exception.splitlines()
            line = f"[{record.time.replace('T', ' ')}: {record.level}/{record.process}] {first}"

    text = _TEXT_RECORD.match(line)
    if text is None:
        return None

    about = _ABOUT_TASK.match(text[1])
    if about is None:
        return _Entry(line, more)
    task, task_id, event = about.groups()
    return _Entry(line, more, task=task, task_id=task_id, event=event)


def _entries(files: Sequence[str]) -> Iterator[_Entry]:
    entry = None
    with fileinput.input(files or ("-",), encoding="utf-8", errors="replace") as lines:
        for line in lines:
            first_line = _parse(line.rstrip("\n"))
            if first_line is not None:
                if entry is not None:
                    yield entry
                entry = first_line
            elif entry is not None:
                entry.more.append(line.rstrip("\n"))
    if entry is not None:
        yield entry


def _last_events(files: Sequence[str]) -> dict[str, tuple[str, str]]:
    """Return the name and the outcome of each task by id. The files of a worker's processes may come in any order."""
    last: dict[str, tuple[str, str]] = {}
    for entry in _entries(files):
        _, known_event = last.get(entry.task_id, ("", ""))
        if entry.event and (not known_event or _EVENTS.index(entry.event) > _EVENTS.index(known_event)):
            last[entry.task_id] = (entry.task, entry.event)
    return last


@click.group(epilog=_EPILOG)
def logtool() -> None:
    """Summarize the log files of workers."""


@logtool.command(cls=CliCommand)
@_files
def stats(files: Sequence[str]) -> None:
    """Count the tasks by outcome and by name."""
    tasks = _last_events(files).values()
    events = Counter(event for _, event in tasks)
    click.echo(f"Report\n======\nTask total: {len(tasks)}")
    click.echo(f"Task errors: {sum(events[event] for event in _ERRORS)}")
    click.echo(f"Task success: {events['succeeded']}")
    click.echo(f"Task completed: {len(tasks) - sum(events[event] for event in _UNFINISHED)}")
    click.echo("Tasks\n=====")
    for name, count in Counter(name for name, _ in tasks).most_common():
        click.echo(escape_controls(f"{name}: {count}"))


@logtool.command(cls=CliCommand)
@_files
def errors(files: Sequence[str]) -> None:
    """Print one line for each task that raised an exception."""
    for entry in _entries(files):
        if entry.event in _ERRORS:
            click.echo(escape_controls(entry.line))


@logtool.command(cls=CliCommand)
@_files
def traces(files: Sequence[str]) -> None:
    """Print the records that have a traceback."""
    for entry in _entries(files):
        if any("Traceback (most recent call last)" in line for line in entry.more):
            click.echo(escape_controls("\n".join((entry.line, *entry.more)), keeps_lines=True))


@logtool.command(cls=CliCommand)
@_files
def incomplete(files: Sequence[str]) -> None:
    """List the tasks that were received but have no outcome in the log."""
    for task_id, (name, event) in _last_events(files).items():
        if event in _UNFINISHED:
            click.echo(escape_controls(f"Did not complete: {name}[{task_id}]"))


@logtool.command(cls=CliCommand)
@_files
def debug(files: Sequence[str]) -> None:
    """Print the records that are not about the arrival or outcome of a task."""
    for entry in _entries(files):
        if not entry.event:
            click.echo(escape_controls(entry.line))
