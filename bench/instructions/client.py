"""The client's process. Each line of its input names a method of `Client` and the arguments, as a JSON list."""

from __future__ import annotations

import itertools
import json
import os
import random
import re
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.instructions import tasks
from celeriac import chain, chord

_BATCH_CALLS = 512
_WORKFLOW_TASKS = {"chain": 4, "chord": 16, "bundle": 16}
_FIRST_ORDER = 100_000
"""All order numbers have the same length."""
_TEXT_CHARS_MAX = 40
_TENANTS = 8
_WAIT_S = 60.0
_CONFIRMED = {"confirm_publish": True} if tasks.IS_RABBITMQ else {}
"""A backlog must be complete before the worker continues."""
_EVENTS = ("task-received", "task-started", "task-succeeded")


def _trace(order: int) -> dict[str, str]:
    return {"traceparent": f"00-{order:032x}-{order:016x}-01"}


def _send_mixed(order: int) -> Any:
    chance = random.Random(order)  # both trees get the same backlog
    text = "x" * chance.randrange(_TEXT_CHARS_MAX)
    return chance.choice(tasks.MIXED).apply_async((text,), **_CONFIRMED)


_CALLS: dict[str, Callable[[int], Any]] = {
    "run": lambda _: tasks.empty.apply_async(**_CONFIRMED),
    "stored": lambda order: tasks.bound_price.apply_async((order,), {"currency": "EUR"}, **_CONFIRMED),
    "traced": lambda order: tasks.empty.apply_async(headers=_trace(order), **_CONFIRMED),
    "mixed": _send_mixed,
    "fair": lambda order: tasks.fair.delay(order % _TENANTS),
    "limited": lambda order: tasks.limited.delay(order % _TENANTS),
    "coroutines": lambda _: tasks.yielding.apply_async(**_CONFIRMED),
    "usual": lambda order: tasks.price.apply_async((order,), {"currency": "EUR"}, headers=_trace(order), **_CONFIRMED),
}


class Client:
    """Sends tasks, and checks what the worker has produced for the last backlog."""

    def __init__(self) -> None:
        self._results: list[Any] = []
        self._ids_by_event: dict[str, set[str]] = defaultdict(set)
        self._bundle_names = (f"{os.getpid():07}-{number:04}" for number in itertools.count())

    def send(self, count: int) -> None:
        for _ in range(count):
            tasks.empty.delay()

    def send_bundle(self, count: int) -> None:
        with tasks.app.bundle(next(self._bundle_names)):
            tasks.empty.delay_many([()] * count)

    def make_trips(self, count: int) -> None:
        for _ in range(count):
            tasks.ping.delay().get(timeout=tasks.TIMEOUT_S)

    def send_backlog(self, row: str, count: int) -> None:
        self._results = []
        orders = range(_FIRST_ORDER, _FIRST_ORDER + count)
        for start in range(0, count, _BATCH_CALLS):
            with tasks.app.batch():
                self._results += map(_CALLS[row], orders[start : start + _BATCH_CALLS])

    def send_workflows(self, row: str, count: int) -> None:
        """Send chains, chords or bundles that have `count` tasks in all."""
        size = _WORKFLOW_TASKS[row]
        for _ in range(count // size):
            steps = [tasks.price.si(_FIRST_ORDER, "EUR") for _ in range(size)]
            if row == "bundle":
                with tasks.app.bundle(next(self._bundle_names), on_end=steps.pop()):
                    for step in steps:
                        step.delay()
            else:
                (chain(steps) if row == "chain" else chord(steps[:-1], steps[-1])).delay()

    def end_backlog(self, count: int) -> None:
        tasks.report_runs.apply_async((count,), **_CONFIRMED)

    def listen_to_events(self) -> None:
        receiver = tasks.app.events.Receiver(handlers=dict.fromkeys(_EVENTS, self._on_event))
        threading.Thread(target=receiver.capture, kwargs={"wakeup": False}, daemon=True).start()
        _wait_until(lambda: receiver.is_listening, "cannot subscribe to events")

    def _on_event(self, event: dict[str, Any]) -> None:
        self._ids_by_event[event["type"]].add(event["uuid"])

    def check_events(self) -> None:
        ids = {result.id for result in self._results}
        for event in _EVENTS:
            _wait_until(lambda event=event: ids <= self._ids_by_event[event], f"some tasks have no event {event}")

    def check_log(self, path: str) -> None:
        ids = {result.id for result in self._results}
        text = Path(path).read_text()
        for verb in ("received", "succeeded"):
            if missing := ids.difference(re.findall(rf"\[([\w-]+)\] {verb}", text)):
                sys.exit(f"{len(missing)} tasks were not logged as {verb}")

    def check_results(self) -> None:
        for order, result in enumerate(self._results, _FIRST_ORDER):
            if result.get(timeout=_WAIT_S)["order"] != order:
                sys.exit(f"task {result.id} has the wrong result")


def _wait_until(condition: Callable[[], bool], failure: str) -> None:
    deadline = time.monotonic() + _WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(failure)
        time.sleep(0.02)


def main() -> None:
    client = Client()
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        getattr(client, method)(*arguments)
        print("done", flush=True)


if __name__ == "__main__":
    main()
