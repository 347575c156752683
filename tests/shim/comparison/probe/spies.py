"""Which public methods an ordinary operation calls.

A program's test may replace a method and expect an operation to call it. A spy is such a replacement: it notes the call,
and passes it on.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from celery import chord, group
from celery.canvas import Signature
from celery.result import AsyncResult

from shim.comparison.probe.jobs import add, app, flaky
from shim.comparison.probe.records import record, timeout_s


def _run_eagerly(task: Any, *arguments: object) -> None:
    app.conf.task_always_eager = True
    task.delay(*arguments)


OPERATIONS: dict[str, Callable[[], object]] = {
    "delay": lambda: add.delay(1),
    "signature": lambda: add.s(1).delay(),
    "chain": lambda: (add.s(1) | add.s(2)).delay(),  # noqa: PLW0108 - the signature is made after the spies are in place
    "group": lambda: group(add.s(1), add.s(2)).delay(),
    "chord": lambda: chord([add.s(1), add.s(2)])(add.si()),
    "eager": lambda: _run_eagerly(add, 1),
    "eager retry": lambda: _run_eagerly(flaky),
    "call": lambda: add(1),
    "state": lambda: app.AsyncResult("done").state,
    "get": lambda: app.AsyncResult("done").get(timeout_s()),
    "revoke": lambda: app.AsyncResult("other").revoke(),
    "forget": lambda: app.AsyncResult("other").forget(),
    "progress": lambda: add.update_state("other", "PROGRESS"),
    "ping": lambda: app.control.inspect(timeout=0.1).ping(),  # no worker runs yet, so no reply can be late
}


def listen(operation: str) -> None:
    """Put a spy on each public method, and record those that an operation calls. The spies stay in place."""
    subjects = {
        "app": app,
        "amqp": app.amqp,
        "backend": app.backend,
        "control": app.control,
        "task": app.tasks["add"],
        "retrying.task": app.tasks["flaky"],
        "Signature": Signature,
        "AsyncResult": AsyncResult,
    }
    heard: set[str] = set()
    for path, subject in subjects.items():
        for name in _public_methods(subject):
            with suppress(AttributeError):  # a method that cannot be replaced is reported as not heard
                setattr(subject, name, _spy(f"{path}.{name}", getattr(subject, name), heard))

    OPERATIONS[operation]()
    record("heard", operation, sorted(heard))


def _public_methods(subject: object) -> list[str]:
    names = [name for name in dir(subject) if not name.startswith("_")]
    return [name for name in names if inspect.isfunction(inspect.getattr_static(subject, name, None))]


def _spy(path: str, method: Callable[..., object], heard: set[str]) -> Callable[..., object]:
    def spy(*args: object, **kwargs: object) -> object:
        heard.add(path)
        return method(*args, **kwargs)

    return spy
