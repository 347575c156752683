"""Simulated process crashes at points that a sandbox test selects.

No process really dies. Inside a task's body, a crash is the exception `SandboxKill`. At the points outside the body,
the sandbox's node asks `CrashInjector.should_crash`, and then acts as if the process had died.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal, get_args

from msgspec import Struct

from celeriac._core.model.marks.durable import RecordPoint
from celeriac._core.model.message import Message
from celeriac._features.durable.names import keys_meant_by

Point = Literal[
    "before_body", "in_body", "after_body", "before_commit", "after_commit", "before_record", "after_record"
]
"""A point at which a process can be killed.

- ``before_body``: the task has started, but none of its body has run.
- ``in_body``: when the body calls a given function.
- ``after_body``: the body and its hooks have finished, but the outcome has not been reported.
- ``before_commit``: the worker knows the outcome but has not committed it.
- ``after_commit``: the outcome is committed, so nothing should be repeated.
- ``before_record``: a step of a durable task has done its work, but is not recorded.
- ``after_record``: such a step is recorded.
"""

_ABSENT = object()

POINTS: tuple[Point, ...] = get_args(Point)


class SandboxKill(BaseException):
    """Simulates `kill -9` inside a task body. The run counts as crashed even if the body catches it."""


class _ExitingKill(SandboxKill, SystemExit):
    """A kill that asyncio raises out of its event loop, so that it ends the whole run from any subtask."""


kill_coroutine: ContextVar[Callable[[], None] | None] = ContextVar("celeriac_kill_coroutine", default=None)
"""In a run on the event loop of a test, which has to keep running: raises `SandboxKill` in the run's main coroutine."""


def begin_kill(reason: str = "killed in the sandbox") -> SandboxKill:
    """Begin to end the current run, also from a subtask or a thread, and return the exception to raise there."""
    # A run with an event loop of its own can be ended by an exception that stops the loop. The loop of a test has to
    # keep running, so there the run's main coroutine is interrupted instead.
    kill = kill_coroutine.get()
    if kill is None:
        return _ExitingKill(reason)
    kill()
    return SandboxKill(reason)


class _CrashRule(Struct, eq=False):
    """One crash requested with `Sandbox.crash_at`."""

    point: Point
    task: str | None
    times: int
    """The number of crashes that are still to occur."""
    after: int = 0
    """The number of runs that pass the point before the first crash."""
    step: str | None = None
    """For ``before_record`` and ``after_record``, the name of the durable task's step, or None for any step."""
    reached: bool = False
    """Whether the rule has caused at least one crash."""
    undo: Callable[[], None] | None = None
    """For ``in_body``, restores the function that was patched."""


class CrashInjector:
    """Holds the requested crashes and decides when one occurs."""

    def __init__(self) -> None:
        self._rules: list[_CrashRule] = []
        self._inside: list[Message | None] = []
        """The messages of the running bodies, the innermost last. Bodies nest when a task waits for another."""
        self._killed = False

    def add_rule(
        self, point: Point, task: str | None, times: int, calling: str | None, after: int, step: str | None
    ) -> None:
        """Request `times` crashes at `point`, after `after` runs have passed it.

        Raises:
            ValueError: `point` is unknown, or `calling` is missing, not applicable or cannot be resolved.
        """
        if point not in POINTS:
            raise ValueError(f"{point!r} is not a crash point; valid points are {', '.join(map(repr, POINTS))}")
        if (point == "in_body") != (calling is not None):
            raise ValueError("calling='module.function' is required for crash_at('in_body') and invalid elsewhere")
        if step is not None and point not in get_args(RecordPoint):
            raise ValueError("step= is only for crash_at('before_record') and crash_at('after_record')")
        rule = _CrashRule(point, task, times=times, after=after, step=step)
        if calling is not None:
            self._watch(rule, calling)
        self._rules.append(rule)

    def should_crash(self, point: Point, message: Message) -> bool:
        """Return whether the process crashes at this point, and if so count the crash against its rule."""
        return any(rule.point == point and _consume(rule, message) for rule in self._rules)

    def on_record(self, point: RecordPoint, step: str) -> None:
        """Kill the running task if a crash is requested at this point of this step."""
        message = self._inside[-1] if self._inside else None
        at_point = (rule for rule in self._rules if rule.point == point)
        rules = (rule for rule in at_point if rule.step is None or step in keys_meant_by(rule.step))
        if message is not None and any(_consume(rule, message) for rule in rules):
            self.kill()

    @contextmanager
    def inside(self, message: Message | None) -> Iterator[None]:
        """Mark the body of `message` as running. Pass None for failure handling, which runs without a body."""
        self._inside.append(message)
        try:
            yield
        finally:
            self._inside.pop()

    def kill(self) -> None:
        """Kill the simulated process that runs the current task body."""
        self._killed = True
        raise begin_kill()

    @property
    def has_killed(self) -> bool:
        """Whether the running body was killed, and has caught the exception."""
        return self._killed

    def pop_killed(self) -> bool:
        """Return whether a body was killed since the last call, even if it caught the exception."""
        killed = self._killed
        self._killed = False
        return killed

    def unreached(self) -> list[str]:
        """Describe the requested crashes that never occurred."""
        return [
            f"crash_at({rule.point!r}{'' if rule.task is None else f', {rule.task!r}'})"
            for rule in self._rules
            if not rule.reached
        ]

    def clear(self) -> None:
        """Remove all rules and restore the patched functions."""
        for rule in self._rules:
            if rule.undo is not None:
                rule.undo()
        self._rules.clear()

    def _watch(self, rule: _CrashRule, calling: str) -> None:
        """Patch the function `calling` so that calling it from a task body crashes, as the rule specifies."""
        container_path, _, name = calling.rpartition(".")
        try:
            container = pkgutil.resolve_name(container_path)
            original = getattr(container, name)
        except (ValueError, ImportError, AttributeError) as exc:
            raise ValueError(f"calling={calling!r} cannot be found: {exc}") from exc

        def dies(*args: Any, **kwargs: Any) -> Any:
            message = self._inside[-1] if self._inside else None
            if message is not None and _consume(rule, message):
                self.kill()
            return original(*args, **kwargs)

        # On a class, the attribute may be a static method or inherited.
        was = vars(container).get(name, _ABSENT)
        setattr(container, name, staticmethod(dies) if isinstance(was, staticmethod) else dies)
        rule.undo = lambda: delattr(container, name) if was is _ABSENT else setattr(container, name, was)


def _consume(rule: _CrashRule, message: Message) -> bool:
    """Return whether the rule triggers a crash for `message`, and update its counters."""
    if rule.times <= 0 or rule.task not in (None, message.task):
        return False
    if rule.after > 0:
        rule.after -= 1
        return False
    rule.times -= 1
    rule.reached = True
    return True
