"""The stage that runs a worker with beat, and observes what its signals and bootsteps receive.

Only the first sending of each signal is recorded. `caller.py` decides which task causes it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from celery import bootsteps, signals
from celery.utils.dispatch import Signal

from shim.comparison.probe.jobs import app
from shim.comparison.probe.objects import attempt, walk, walked_classes
from shim.comparison.probe.records import announce, is_first, record
from shim.comparison.probe.values import describe, family

NODE = "node@here"
_WALKED_ARGUMENTS = {
    "task_received": "request",
    "task_failure": "einfo",
    "beat_init": "sender",
    "celeryd_init": "instance",
}


class Early(bootsteps.StartStopStep):
    requires = ("celery.worker.components:Pool",)

    def create(self, worker: Any) -> None:
        pool, outcome = attempt(lambda: worker.pool)
        record("type", "worker.pool in create", family(pool) if outcome is True else outcome)


class Late(bootsteps.StartStopStep):
    requires = ("celery.worker.consumer.tasks:Tasks", "celery.worker.consumer.heart:Heart")

    def start(self, consumer: Any) -> None:
        walked_classes.update(map(type, (app, app.backend, app.conf, consumer, consumer.controller)))
        walk("consumer", consumer)
        walk("worker", consumer.controller)
        walk("timer", consumer.timer, follows=False)
        announce("bootstep")


def observe() -> None:
    for name, signal in vars(signals).items():
        # A receiver of `setup_logging` would switch off the signals that follow it.
        if isinstance(signal, Signal) and name != "setup_logging":
            signal.connect(_receiver(name), weak=False)

    app.steps["worker"].add(Early)
    app.steps["consumer"].add(Late)
    app.worker_main(["worker", "-c", "2", "-n", NODE, "-B", "-E", "--without-mingle", "--without-gossip"])


def _receiver(name: str) -> Callable[..., None]:
    def receive(signal: object = None, **arguments: object) -> None:
        if not is_first(name):
            return

        record("keys", f"signal {name}", sorted(arguments))
        for key, value in arguments.items():
            describe(f"signal {name}[{key}]", value)
            if _WALKED_ARGUMENTS.get(name) == key:
                walk(f"{name}.{key}", value, follows=False)
        announce(name)

    return receive
