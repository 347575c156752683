"""The stage that observes what a program gets without a worker: objects, settings, commands and an eager run."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import celery.beat
import celery.contrib.testing.app
import celery.signals
from celery import Celery, chain, chord, group
from celery.schedules import crontab, schedule

from shim.comparison.probe import spies
from shim.comparison.probe.jobs import add, app, look
from shim.comparison.probe.objects import ask, attempt, in_fork, optional_names, try_protocols, walk, walked_classes
from shim.comparison.probe.records import names_at, plan
from shim.comparison.probe.values import describe


def _frozen(signature: Any) -> Any:
    signature.freeze()
    return signature


ROOTS: dict[str, Callable[[], object]] = {
    "app": lambda: app,
    "Task": lambda: app.Task,
    "task": lambda: app.tasks["add"],
    "retrying.task": lambda: app.tasks["flaky"],
    "idle.request": lambda: add.request,
    "result": lambda: app.AsyncResult("done"),
    "eager.result": lambda: add.apply((1, 2)),
    "group.result": lambda: app.GroupResult("all", [app.AsyncResult("done")]),
    "signature": lambda: add.s(1),
    "chain": lambda: chain(add.s(1), add.s(2)),
    "group": lambda: group(add.s(1), add.s(2)),
    "chord": lambda: _frozen(chord([add.s(1), add.s(2)], add.si())),
    "inspect": lambda: app.control.inspect(),  # noqa: PLW0108 - `control` is made on first use, in the fork
    "sql.backend": lambda: Celery(backend="db+sqlite:///results.db", set_as_current=False).backend,
    "no.backend": lambda: Celery(broker="memory://", set_as_current=False).backend,
    "crontab": lambda: crontab(minute=5, app=app),
    "interval": lambda: schedule(5, app=app),
    "signal": lambda: celery.signals.task_prerun,
    "receiver": lambda: app.events.Receiver(app.connection()),
    "dispatcher": lambda: app.events.Dispatcher(app.connection()),
    "events.state": lambda: app.events.State(),  # noqa: PLW0108 - as for `inspect`
    "scheduler": lambda: celery.beat.Scheduler(app),
    "entry": lambda: celery.beat.Scheduler(app).schedule["tick"],
}
"""The objects at which the comparison starts, by path. Add one here to compare all its attributes."""
_PATCHED_ROOTS = ("app", "Task", "task", "retrying.task", "idle.request", "result", "signature")
_COMMANDS = ("worker", "beat", "inspect", "control", "call", "purge", "events", "multi")


def observe() -> None:
    app.finalize()
    app.backend.store_result("done", 3, "SUCCESS")
    if plan() is None:
        optional_names()  # cached here, so that not every fork parses Celery's source

    for path in ROOTS:
        in_fork(_observe_root, path)
    in_fork(_describe_settings)
    in_fork(_describe_commands)
    in_fork(lambda: look.apply(("eager.request",), throw=True))

    for operation in spies.OPERATIONS:
        in_fork(spies.listen, operation)
    app.control.purge()  # the worker's stage expects an empty queue


def _observe_root(path: str) -> None:
    subject, exists = ask("has", path, ROOTS[path])
    if not exists:
        return

    if path != "app":
        walked_classes.update((type(app), type(app.backend), type(app.conf)))
    try_protocols(path, subject)
    walk(path, subject, patches=path in _PATCHED_ROOTS)


def _describe_settings() -> None:
    settings = {}
    for name in names_at("settings", _setting_names):
        value, outcome = attempt(partial(app.conf.__getitem__, name))
        if outcome is True:
            settings[name] = value

    describe("setting", settings)
    describe("test settings", dict(celery.contrib.testing.app.DEFAULT_TEST_CONFIG))


def _setting_names() -> list[str]:
    from celery.app.defaults import DEFAULTS

    return list(DEFAULTS)


def _describe_commands() -> None:
    from celery.bin.celery import celery as program

    _describe_command("celery", program)
    for name in _COMMANDS:
        _describe_command(name, program.commands[name])


def _describe_command(name: str, command: Any) -> None:
    spellings = [spelling for parameter in command.params for spelling in (*parameter.opts, *parameter.secondary_opts)]
    options = [spelling for spelling in spellings if spelling.startswith("-")]
    subcommands = getattr(command, "commands", ())
    describe(f"command {name}", {"options": dict.fromkeys(options), "commands": dict.fromkeys(subcommands)})
