"""`Sandbox`: an app with its worker inside one test. The same engine as in production, in memory, on a clock that the
test moves."""

from __future__ import annotations

import itertools
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from celeriac.brokers.memory import MemoryBroker
from celeriac.contrib.testing.clock import Duration, SandboxClock, seconds_of
from celeriac.contrib.testing.crashes import Crashes, Killed, Point
from celeriac.contrib.testing.node import Ground, Ran, SandboxNode
from celeriac.contrib.testing.sent import SentMessage, Wanted
from celeriac.contrib.testing.waiting import DrivingBackend, DrivingWatcher, Patience
from celeriac.control.words import control_topic, decode_request
from celeriac.current import standing
from celeriac.model.clock import CallersClock
from celeriac.model.message import DeadLetter, Message
from celeriac.revocation import voice_of
from celeriac.stores.memory import forget, named
from celeriac.worker.holding import revive_known
from celeriac.worker.sender import Sender
from celeriac.worker.steering import StampsRevoked
from celeriac.worker.threads import cancelled_by
from celeriac.worker.watcher import Watcher

if TYPE_CHECKING:
    from celeriac.app import Celeriac

T = TypeVar("T")
R = TypeVar("R")

_RUNS_MAX = 10_000
"""More runs than this in one `drain`, and something sends itself again and again."""
_SOON_S = 0.001
"""What is due so soon after a moment belongs to it: points in time have microseconds, sums of seconds a little more."""
_OTHERS_S = 0.005
"""So long other coroutines may go on before it is looked again whether one of them has sent something."""
_LEASE_S = 1e12
"""The worker of a sandbox renews its lease in time, always."""

_names = itertools.count(1)


class _Before(NamedTuple):
    """What the app had outside."""

    sender: Sender
    watcher: Watcher
    times: CallersClock
    always_eager: Any
    current: AbstractContextManager[None]


class _SandboxBroker(MemoryBroker):
    """The memory broker of a sandbox. Its node has no listener thread, so control messages are passed to it directly."""

    def __init__(self, url: str, on_topic: Callable[[str, bytes], None]) -> None:
        super().__init__(url, {})
        self._on_topic = on_topic

    def publish_topic(self, topic: str, data: bytes) -> int:
        self._on_topic(topic, data)
        return super().publish_topic(topic, data)


class Sandbox:
    """Runs the tasks of an app inside a test: ``with Sandbox(app) as sandbox:``.

    Inside, all that the app sends stays in memory, whatever its settings and the environment say. Nothing runs by
    itself: `drain` runs what is ready, `advance` lets time pass, and who waits for a result (`result.get()`) has the
    tasks run that it needs.

    :param worker: options of the worker, as for `app.worker_config`
    """

    def __init__(self, app: Celeriac, **worker: Any) -> None:
        self.app = app
        self.clock = SandboxClock()
        self.sent: list[SentMessage] = []
        """All messages that the broker got, in order: calls, what follows in workflows, and repetitions."""
        self.ran: list[Ran] = []
        """All runs, in order."""
        self._worker = worker
        self._url = f"memory://sandbox-{next(_names)}"
        self._store = named(self._url.partition("://")[2], self.clock)
        self._store.on_messages = self._note
        self._crashes = Crashes()
        self._lock = threading.RLock()
        self._depth = 0
        """How many bodies are under way: one may wait for another."""
        self._broker: MemoryBroker | None = None
        self._node: SandboxNode | None = None
        self._before: _Before | None = None

    # ------------------------------------------------------------ around a test

    def __enter__(self) -> Sandbox:  # noqa: PYI034 - typing has Self from 3.11 only
        if self._before is not None:
            raise RuntimeError("this sandbox is open already")
        app = self.app
        current = standing(app)
        current.__enter__()
        self._before = _Before(app.sender, app.watcher, app.times, app.conf.changes.get("task_always_eager"), current)
        app.sender = Sender(lambda: _SandboxBroker(self._url, self._on_control))
        app.watcher = DrivingWatcher(lambda: DrivingBackend(self._url, self), self.clock)
        app.times = self.clock
        # A change of settings also makes forget what was settled with the sender before.
        app.conf["task_always_eager"] = False
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        """Leave. Raises AssertionError for a `crash_at` that was never reached: such a test proves nothing."""
        if self._before is None:
            return
        unreached = self._crashes.unreached()
        app = self.app
        app.sender.close()
        app.watcher.close()
        before, self._before = self._before, None
        app.sender, app.watcher, app.times = before.sender, before.watcher, before.times
        del app.conf["task_always_eager"]
        if before.always_eager is not None:
            app.conf["task_always_eager"] = before.always_eager
        before.current.__exit__(None, None, None)
        self._crashes.clear()
        if self._node is not None:
            self._node.close()
        forget(self._store.name)
        if unreached and error is None:
            raise AssertionError(f"no run has come to where it was to die: {', '.join(unreached)}")

    # ------------------------------------------------------------ running

    def drain(self) -> list[Ran]:
        """Run all that is ready now, and what follows from it, until nothing is; the runs, in order.

        Raises RuntimeError if that does not end.
        """
        return self._apart(self._drain)

    def _drain(self) -> list[Ran]:
        with self._lock:
            first = len(self.ran)
            while self._turn():
                if len(self.ran) - first > _RUNS_MAX:
                    raise RuntimeError(
                        f"more than {_RUNS_MAX} runs without an end, the last of {self.ran[-1].task}: does it send itself "
                        "again each time? Give the repetition a countdown, and use advance()"
                    )
            return self.ran[first:]

    def advance(self, duration: Duration) -> list[Ran]:
        """Let time pass, ``advance("3 days")``: all that becomes due runs at its time, in order; the runs.

        Called within a task, the task takes that long: over one of its time limits it is broken off.
        """
        seconds = seconds_of(duration)
        return self._apart(lambda: self._advance(seconds))

    def _advance(self, seconds: float) -> list[Ran]:
        with self._lock:
            first = len(self.ran)
            until = self.clock.monotonic() + seconds
            while True:
                self._drain()
                if self._depth:
                    self._worker_node().strike()
                at = self._next_at()
                if at is None or at > until + _SOON_S:
                    break
                self.clock.move_to(at)
            self.clock.move_to(until)
            return self.ran[first:]

    def crash_at(
        self, point: Point, task: Any = None, *, calling: str | None = None, times: int = 1, after: int = 0
    ) -> None:
        """Have the process die at this point of the next run, as by `kill -9`: of `task`, or of any.

        The points: ``before_body``, ``in_body`` (as the body calls `calling`, a function by its dotted name),
        ``after_body``, ``before_commit``, ``after_commit``. With `times`, also in the runs after it; with `after`, so many
        get past this point first. What becomes of the task is up to the worker: it runs again, or after too many crashes is
        a dead letter.
        """
        self._crashes.order(point, _name_of(task), times, calling, after)

    def kill(self, *_args: Any, **_kwargs: Any) -> None:
        """Kill the process of the task that calls this. It takes any arguments, to stand for a function of yours."""
        self._crashes.kill()

    # ------------------------------------------------------------ looking

    def dead(self, queue: str | None = None) -> Sequence[DeadLetter]:
        """Dead letters, and messages that wait for a task of their name, newest first."""
        return self._worker_broker().dead(queue, _RUNS_MAX)

    def sent_of(self, task: Any) -> list[SentMessage]:
        """What was sent of one task."""
        name = _name_of(task)
        return [one for one in self.sent if one.task == name]

    def assert_sent(
        self,
        task: Any = None,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *,
        times: int | None = None,
        **options: Any,
    ) -> SentMessage:
        """Fail unless such a message was sent (with `times`: exactly so often); the first one.

        What is not named does not matter. Options are those of `apply_async`: queue, countdown, eta, expires, priority,
        headers, task_id, ... Values as `mock.ANY` may stand in `args` and `kwargs`.
        """
        wanted = Wanted(_name_of(task), args, kwargs, options)
        found = [one for one in self.sent if not wanted.differences(one)]
        if times is not None and times < 1:
            raise ValueError("times counts from 1; for none there is assert_not_sent()")
        if not found:
            raise AssertionError(f"{wanted} was not sent. {wanted.told(self.sent)}")
        if times is not None and len(found) != times:
            raise AssertionError(f"{wanted} was sent {len(found)} times, not {times}. {wanted.told(self.sent)}")
        return found[0]

    def assert_not_sent(
        self,
        task: Any = None,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        """Fail if such a message was sent; without arguments, if anything was."""
        wanted = Wanted(_name_of(task), args, kwargs, options)
        found = [one for one in self.sent if not wanted.differences(one)]
        if found:
            listed = "\n".join(f"  {one!r}" for one in found)
            raise AssertionError(f"{wanted} was sent:\n{listed}")

    # ------------------------------------------------------------ for who waits

    def await_news(self, look: Callable[[], Sequence[T]], wait_s: float, patience: Patience) -> Sequence[T]:
        """What `look` finds, as soon as that is something: until then tasks run and time passes, at most `wait_s`.

        Raises RuntimeError if nothing can ever come.
        """
        return self._apart(lambda: self._await_news(look, wait_s, patience))

    def _await_news(self, look: Callable[[], Sequence[T]], wait_s: float, patience: Patience) -> Sequence[T]:
        with self._lock:
            ends_at = self.clock.monotonic() + wait_s
            while True:
                found = look()
                if found or wait_s <= 0:
                    return found
                if self._turn():
                    continue
                at = self._next_at()
                if at is not None and (at <= ends_at or patience is Patience.SHARED):
                    self.clock.move_to(at)
                    continue
                if at is None and patience is Patience.ENDLESS:
                    raise RuntimeError(
                        "this waits for ever: no message is left that could bring the result. Look at sandbox.sent, "
                        "sandbox.ran and sandbox.dead(), or give the wait a timeout"
                    )
                if patience is not Patience.SHARED:
                    self.clock.move_to(ends_at)
                    return ()
                break
        time.sleep(_OTHERS_S)
        return ()

    # ------------------------------------------------------------ inside

    def _apart(self, call: Callable[[], R]) -> R:
        """What `call` returns. On an event loop it is called on a thread of its own, and waited for: tasks may need
        loops, and a thread runs one at a time."""
        asyncio = sys.modules.get("asyncio")
        if asyncio is None or asyncio._get_running_loop() is None:  # noqa: SLF001 - its public form raises
            return call()
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(copy_context().run, call).result()

    def _note(self, messages: Sequence[Message]) -> None:
        accept = frozenset(self.app.conf["accept_content"])
        self.sent += [SentMessage(message, self.clock.wall(), accept) for message in messages]

    def _turn(self) -> bool:
        node = self._worker_node()
        self._depth += 1
        try:
            moved = node.turn()
        finally:
            self._depth -= 1
        if node.is_dead:
            self._bury(node)
            if self._depth:
                raise Killed("killed in the sandbox, with the worker that ran it")
        return moved

    def _bury(self, node: SandboxNode) -> None:
        """A worker was killed: what it had goes to the next one."""
        if self._node is node:
            self._node = None
            node.close()
            self._store.end_lease(self._worker_broker().holder)
            self._broker = None

    def _next_at(self) -> float | None:
        """When time alone lets something happen, which is not now; None: never."""
        at = self._worker_node().next_at()
        return None if at is None else max(at, self.clock.monotonic() + _SOON_S)

    def _worker_broker(self) -> MemoryBroker:
        if self._broker is None:
            self._broker = MemoryBroker(self._url, {"lease_s": _LEASE_S})
            self._broker.open()
        return self._broker

    def _on_control(self, topic: str, data: bytes) -> None:
        """Apply a revoke by stamps. The sandbox obeys no other remote command."""
        voice = voice_of(self.app, self._worker_broker())
        if topic == control_topic(voice.name):
            revoked = cancelled_by(decode_request(data, voice.accept))
            if isinstance(revoked, StampsRevoked):
                with self._lock:
                    self._worker_node().revoke_stamps(revoked)

    def _worker_node(self) -> SandboxNode:
        if self._before is None:
            raise RuntimeError("this sandbox is not open: use it as `with Sandbox(app) as sandbox:`")
        if self._node is None:
            app = self.app
            tasks = app.load_tasks()
            options = {"hostname": "celery@sandbox", "pool": "prefork", "concurrency": 1, "prefetch_multiplier": 1}
            config = app.worker_config(**{**options, **self._worker})
            queues = config.queues if "queues" in self._worker else None
            broker = self._worker_broker()
            revive_known(broker, tasks)
            ground = Ground(
                broker,
                app.watcher.backend(),
                self.clock,
                lambda: tuple(self._store.lines) if queues is None else queues,
            )
            self._node = SandboxNode(config, tasks, ground, self._crashes, self.ran.append)
        return self._node


def _name_of(task: Any) -> str | None:
    name = task if task is None or isinstance(task, str) else getattr(task, "name", None) or getattr(task, "task", None)
    if name is not None and not isinstance(name, str):
        raise TypeError(f"{task!r} is no task, nor the name of one")
    return name
