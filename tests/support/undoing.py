"""Durable tasks with undos in the sandbox, whose bodies are written once for functions, coroutines and eager mode.

A body is an ``async def`` that awaits the methods of `Orders`. In a function they block and return something that is
ready, so the body runs without an event loop.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from celeriac import Celeriac, durable
from celeriac._features.durable.dry_run import find_replay_problem
from celeriac._features.durable.journals.store import find_stored
from celeriac.testing import Sandbox

ORDER_ID = "order-1"
WORKER_KINDS = ("function", "coroutine")
KINDS = (*WORKER_KINDS, "eager function", "eager coroutine")


class Declined(Exception):
    pass


class _Ready:
    def __init__(self, value: Any) -> None:
        self._value = value

    def __await__(self) -> Any:
        yield from ()
        return self._value


def run_without_loop(coroutine: Any) -> Any:
    """Return the value of a coroutine that never has to wait."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the body of a function has used the event loop")


class Orders:
    """One order, the ledger of its effects, and what is to happen during them."""

    def __init__(self, app: Celeriac, sandbox: Sandbox, kind: str) -> None:
        self.app = app
        self.sandbox = sandbox
        self.is_eager = kind.startswith("eager")
        self.is_async = kind.endswith("coroutine")
        self.ledger: list[str] = []
        """Each attempt at an effect: ``charge``, and ``-charge`` for its undo."""
        self.runs = 0
        """How often the order's body has begun."""
        self.result: Any = None
        self._actions: dict[str, list[tuple[Any, ...]]] = defaultdict(list)
        self.effect = app.task(name="effect", shared=False)(lambda name: self.work(name))  # noqa: PLW0108

    # Effects

    def during(self, name: str, *actions: Exception | Callable[[], object], times: int = 1) -> None:
        """Let the next attempts at an effect call these functions, or raise these errors, after they are in the ledger."""
        self._actions[name] += [actions] * times

    def work(self, name: str) -> str:
        self.ledger.append(name)
        for action in self._actions[name].pop(0) if self._actions[name] else ():
            if isinstance(action, Exception):
                raise action
            action()
        return name

    async def awork(self, name: str) -> str:
        return self.work(name)

    # For bodies

    def _make(self, function: str, *args: Any, **kwargs: Any) -> Any:
        if self.is_async:
            return getattr(durable, f"a{function}")(*args, **kwargs)
        return _Ready(getattr(durable, function)(*args, **kwargs))

    def undo(self, name: str, effect: str = "") -> Any:
        return durable.undo(name, self.effect.s(effect or f"-{name}"))

    def step(self, name: str, effect: str = "", **options: Any) -> Any:
        named = durable.Step(name, **options) if options else name
        return self._make("step", named, self.awork if self.is_async else self.work, effect or name)

    def loop(self, name: str, count: int) -> Any:
        def items(cursor: int | None) -> Any:
            for item in range(cursor or 0, count):
                self.work(f"{name} {item}")
                yield item + 1

        async def aitems(cursor: int | None) -> Any:
            for following in items(cursor):
                yield following

        return self._make("loop", name, aitems if self.is_async else items)

    def call(self, name: str, signature: Any = None, **options: Any) -> Any:
        return self._make("call", name, self.effect.s(name) if signature is None else signature, **options)

    def wait(self, name: str = "approval", **options: Any) -> Any:
        return self._make("wait_for", name, **options)

    def sleep(self, name: str = "nap", seconds: float = 60) -> Any:
        return self._make("sleep", name, seconds)

    def give_up(self, reason: Any) -> Any:
        return self._make("cancel", reason)

    # For tests

    def task(self, body: Callable[..., Any], **options: Any) -> Any:
        """Register a body as a durable task. It gets the task if its first parameter is ``self``."""

        def begin(task: Any, *args: Any) -> Any:
            self.runs += task.request.id == ORDER_ID
            return body(task, *args) if "self" in inspect.signature(body).parameters else body(*args)

        async def coroutine(task: Any, *args: Any) -> Any:
            return await begin(task, *args)

        def function(task: Any, *args: Any) -> Any:
            return run_without_loop(begin(task, *args))

        options = {"name": body.__name__, "durable": True, "bind": True, "shared": False, **options}
        return self.app.task(coroutine if self.is_async else function, **options)

    def start(self, body: Any, **options: Any) -> Any:
        """Send the order, and run what is ready. `body` may be a task already, and the options are those of the call."""
        task = body if hasattr(body, "delay") else self.task(body)
        if self.is_eager:
            self.result = task.apply(task_id=ORDER_ID, **options)
        else:
            self.result = task.apply_async(task_id=ORDER_ID, **options)
            self.sandbox.drain()
        return self.result

    def make_older(self) -> None:
        """Give the order the journal of a task that has begun before there were any of the current refusals."""
        find_stored(self.app, ORDER_ID).change(lambda journal: replace(journal, checks=0))

    def revoke(self, **options: Any) -> None:
        self.app.AsyncResult(ORDER_ID).revoke(**options)

    def cancel(self, **options: Any) -> None:
        """Revoke the order, and let a minute pass."""
        self.revoke(**options)
        self.sandbox.advance(60)

    def approve(self) -> None:
        self.result.notify("approval", "Ann")
        self.sandbox.drain()

    def retry(self, from_step: str | None = None) -> None:
        if from_step is None:
            assert self.app.operations.failures.retry(ORDER_ID).count == 1
        else:
            self.app.operations.durable.retry(ORDER_ID, from_step=from_step)
        self.sandbox.drain()

    def take(self, seconds: float) -> Callable[[], object]:
        """Return an action for `during` that takes this long."""
        return partial(self.sandbox.advance, seconds)

    def replay_problem(self) -> str | None:
        problem = find_replay_problem(find_stored(self.app, ORDER_ID))
        return problem and problem.text

    @property
    def journal(self) -> Any:
        return find_stored(self.app, ORDER_ID).journal

    @property
    def value(self) -> Any:
        """The order's return value or error."""
        return (self.result if self.is_eager else self.app.AsyncResult(ORDER_ID)).result

    @property
    def outcome(self) -> tuple[str, str]:
        """The order's state, which is ``WAITING`` until it has ended, and the ledger as one text."""
        state = (self.result if self.is_eager else self.app.AsyncResult(ORDER_ID)).state
        return "WAITING" if state in ("PENDING", "STARTED", "RETRY") else state, ", ".join(self.ledger)


async def until(condition: Callable[[], object]) -> None:
    """Let the other asyncio tasks run until a condition holds."""
    for _ in range(10_000):
        if condition():
            return
        await asyncio.sleep(0.002)
    raise AssertionError("the condition never holds")
