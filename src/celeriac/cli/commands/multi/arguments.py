"""Parsing of the arguments of ``celeriac multi`` into one command line for each worker.

The arguments name the workers, as in ``w1 w2``, or give their number. An option applies to all workers, unless a colon
selects some by name or by position: ``3 -c 2 -Q:1-2 video`` describes three workers with a concurrency of 2, of which
the first two consume the queue ``video``.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from celeriac._core.logs.setup import file_name_of
from celeriac.cli.failure import EXIT_USAGE, CommandError
from celeriac.cli.node_name import node_name

_PIDFILE = "/var/run/celery/%n.pid"
_LOGFILE = "/var/log/celery/%n%I.log"
_WORKERS_MAX = 1000

_ALIASES = {"-n": "--hostname", "-p": "--pidfile", "-f": "--logfile", "-A": "--app", "-b": "--broker"}
_GLOBAL = ("--app", "--broker", "--result-backend", "--config", "--workdir", "--loader", "--skip-checks")
_NAMING = ("--hostname", "--prefix", "--suffix", "--append", "--range-prefix")
"""Celery's options for the names of the workers. They are not passed on to the workers."""


class _Option(NamedTuple):
    name: str
    value: str | None
    """None for a flag."""
    targets: str
    """The text after the colon, which selects workers. Empty for all of them."""

    def words(self) -> list[str]:
        if self.value is None:
            return [self.name]
        return [f"{self.name}={self.value}"] if self.name.startswith("--") else [self.name, self.value]


class MultiWorker(NamedTuple):
    """One worker of ``multi``."""

    name: str
    arguments: list[str]
    """Its command line after the program name."""
    pidfile: str
    logfile: str
    user: str | None
    group: str | None


def parse_workers(words: Sequence[str], host: str, flags: Collection[str]) -> list[MultiWorker]:
    """Return the workers that the arguments describe.

    Args:
        words: Worker names or their number, options, and after ``--`` settings.
        host: The name of this machine.
        flags: The options that take no value.

    Raises:
        CommandError: No worker is named, or an option selects a worker that does not exist.
    """
    end = words.index("--") if "--" in words else len(words)
    names, options = _split(words[:end], flags)
    shared = {option.name: option.value for option in options if not option.targets}

    if len(names) == 1 and names[0].isdecimal() and int(names[0]) <= _WORKERS_MAX:
        names = [f"{shared.get('--range-prefix') or 'celery'}{number + 1}" for number in range(int(names[0]))]
    if not names:
        raise CommandError("No workers are named.", "Give names or a number: `multi start w1 w2`.", EXIT_USAGE)

    own_host = shared.get("--hostname") or f"{host}{shared.get('--suffix') or ''}"
    workers: list[MultiWorker] = []
    for name in names:
        full_name = name if "@" in name else f"{shared.get('--prefix') or ''}{name}@{own_host}"
        # The last of a repeated option counts, so a worker's own options follow the shared ones.
        own = [option for option in options if not option.targets]
        own += [option for option in options if option.targets and name in _select(option, names)]
        workers.append(_worker(node_name(full_name, host), own, words[end:]))
    return workers


def _split(words: Sequence[str], flags: Collection[str]) -> tuple[list[str], list[_Option]]:
    names: list[str] = []
    options: list[_Option] = []
    left = list(words)
    while left:
        word = left.pop(0)
        if not word.startswith("-"):
            names.append(word)
            continue

        # An option is written as "-c 4", "-Ofair" or "--queues=mail". With workers, it is "-c:1-3 4" or "--queues:w1=mail".
        value: str | None = None
        if not word.startswith("--") and word[2:3] not in ("", ":"):  # as in -Ofair
            value = word[2:]
            word = word[:2]
        elif "=" in word:
            word, _, value = word.partition("=")

        name, _, targets = word.partition(":")
        if value is None and name not in flags and left and not left[0].startswith("-"):
            value = left.pop(0)
        options.append(_Option(_ALIASES.get(name, name), value, targets))
    return names, options


def _select(option: _Option, names: Sequence[str]) -> list[str]:
    """Return the names that an option's list of names, positions and ranges of positions selects, as in ``w1,3,5-7``."""
    selected: list[str] = []
    for target in option.targets.split(","):
        found = [name for name in names if target in (name, name.partition("@")[0])]
        positions = re.fullmatch(r"(?P<first>[1-9]\d{0,3})(?:-(?P<last>\d{1,4}))?", target)
        if not found and positions:
            first = int(positions["first"])
            last = int(positions["last"] or first)
            found = list(names[first - 1 : last]) if last <= len(names) else []

        if not found:
            hint = f"Use positions from 1 to {len(names)}, or these names: {', '.join(names)}."
            raise CommandError(f"{option.name}:{option.targets}: there is no worker {target!r}.", hint, EXIT_USAGE)
        selected += found
    return selected


def _worker(name: str, options: Sequence[_Option], settings: Sequence[str]) -> MultiWorker:
    """Build one worker from the options that apply to it. `settings` are the words from ``--`` on."""
    values = {option.name: option.value for option in options}
    workdir = Path(values.get("--workdir") or "").expanduser()
    pidfile, logfile = (
        str((workdir / Path(values.get(option) or default).expanduser()).absolute())
        for option, default in (("--pidfile", _PIDFILE), ("--logfile", _LOGFILE))
    )

    # Global options go before the word "worker" in the command line, and the worker's own options after it.
    before: list[str] = []
    after: list[str] = []
    for option in options:
        if option.name == "--workdir":
            before.append(f"--workdir={workdir}")
        elif option.name in _GLOBAL:
            before += option.words()
        elif option.name not in (*_NAMING, "--pidfile", "--logfile"):
            # In any other option, the placeholders %n, %h, %d and %p are replaced with parts of the worker's name.
            after += [re.sub("%[nhdp]", lambda code: file_name_of(code[0], name, 0), word) for word in option.words()]

    own = ["worker", "--detach", "-n", name, f"--pidfile={pidfile}", f"--logfile={logfile}"]
    return MultiWorker(
        name=name,
        arguments=[*before, *own, *after, *settings],
        pidfile=file_name_of(pidfile, name, 0),
        logfile=file_name_of(logfile, name, 0),
        user=values.get("--uid"),
        group=values.get("--gid"),
    )
