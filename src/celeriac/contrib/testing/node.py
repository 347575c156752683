"""A worker's node and its children in one thread, driven from outside: the engine decides, as in every worker, and a turn
carries out one thing.

Everything that a worker does to a message is the worker's own code: taking, deciding (`core.engine`), running
(`worker.perform`), committing. Only processes, sockets and waiting are missing: a "child" is a seat on the caller's
thread, and its death an exception.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import Context
from typing import Any, NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from celeriac.contrib.testing.crashes import Crashes, Killed, Point
from celeriac.core.engine import effects as fx
from celeriac.core.engine import events as ev
from celeriac.core.engine.step import new_state, start, step
from celeriac.model.errors import SoftTimeLimitExceeded
from celeriac.model.message import Delivery, Message, Receipt, Settlement
from celeriac.model.ports import Backend, Clock
from celeriac.model.run import Runnable
from celeriac.wire.frames import JobFrame
from celeriac.wire.protocol2 import decode_head
from celeriac.worker.child import make_env
from celeriac.worker.config import WorkerConfig
from celeriac.worker.embedded import LivePolicies
from celeriac.worker.finals import final_record
from celeriac.worker.link import Committer
from celeriac.worker.once import trouble
from celeriac.worker.perform import JobSeat
from celeriac.worker.steering import Barred, StampsRevoked

CRASHED = "CRASHED"
"""The state of a run whose process died in it."""


class Ran(Struct, frozen=True):
    """One run of a task."""

    task: str
    id: str
    state: str
    """SUCCESS, FAILURE, RETRY, IGNORED, REJECTED; or CRASHED: its process died in it."""
    at: float
    """When it ended, on the sandbox's clock."""


class Ground(NamedTuple):
    """What a node stands on."""

    broker: Any
    backend: Backend
    clock: Clock
    queues: Callable[[], Sequence[str]]
    """Those that there are now."""


class _Child(Struct, eq=False):
    """A place where one job runs after another."""

    id: int
    seat: JobSeat
    jobs: deque[fx.Job] = field(default_factory=deque[fx.Job])
    context: Context = field(default_factory=Context)
    """The context variables that its jobs share, as those of a prefork child do."""
    running: int = 0
    """The job it is in, 0 for none."""
    began_at: float = 0.0
    is_shown: bool = False
    """The engine knows that it runs."""
    strike: BaseException | None = None
    """What the engine wants to break into it with."""


class SandboxNode:
    """One worker of a sandbox.

    :param on_ran: told of each run
    """

    def __init__(
        self,
        config: WorkerConfig,
        tasks: Mapping[str, Runnable],
        ground: Ground,
        crashes: Crashes,
        on_ran: Callable[[Ran], object],
    ) -> None:
        self._config = config
        self._tasks = tasks
        self._ground = ground
        self._broker, self._backend, self._clock = ground.broker, ground.backend, ground.clock
        self._crashes = crashes
        self._on_ran = on_ran
        self._committer = Committer(self._broker, self._backend, trouble)
        self._state = new_state(config.policy, LivePolicies(tasks))
        self._children: dict[int, _Child] = {}
        self._events: list[ev.Event] = []
        self._held: dict[Receipt, Message] = {}
        self._wants = 0
        self._barred = Barred(keeps_ids=False)
        self.is_dead = False
        """True after a crash of the node itself: another one must go on."""
        self._carry(start(self._state, self._now()))

    # ------------------------------------------------------------ from outside

    def turn(self) -> bool:
        """Do the next thing that can be done now; False if there is none."""
        if not self._events:
            for child in self._children.values():
                if child.jobs and not child.running:
                    self._run(child, child.jobs.popleft())
                    return True
        events, self._events = self._events, []
        due_at = self._state.wake_at
        if due_at is not None and due_at <= self._clock.monotonic():
            events += [*self._begun(), ev.Tick()]
        if not events and self._wants:
            deliveries = self._broker.take(self._ground.queues(), self._wants, 0.0)
            if deliveries:
                self._wants = 0
                events.append(ev.Delivered(tuple(self._arrived(one) for one in deliveries)))
        if events:
            self._carry(step(self._state, events, self._now()))
        return bool(events)

    def next_at(self) -> float | None:
        """When, on the monotonic clock, time alone lets something happen here; None: never."""
        at = self._state.wake_at
        due_at = self._broker.next_due_at(self._ground.queues())
        if due_at is not None:
            due_at = self._clock.monotonic() + max(0.0, due_at - self._clock.wall())
        return min((moment for moment in (at, due_at) if moment is not None), default=None)

    def strike(self) -> None:
        """Time has passed in the body that runs now: break into it, if it is over one of its limits."""
        child = max((one for one in self._children.values() if one.running), key=lambda one: one.running, default=None)
        if child is not None and child.strike is not None:
            error, child.strike = child.strike, None
            child.seat.break_in(error)

    def revoke_stamps(self, revoked: StampsRevoked) -> None:
        """Revoke the tasks with these stamps, now and for the life of this node."""
        self._events.append(self._barred.note(revoked, self._state))

    def close(self) -> None:
        """Let go of the loops of coroutines."""
        for child in self._children.values():
            child.seat.close()

    # ------------------------------------------------------------ what happened

    def _now(self) -> ev.Now:
        return ev.Now(self._clock.monotonic(), self._clock.wall())

    def _begun(self) -> list[ev.Event]:
        seen: list[ev.Event] = []
        for child in self._children.values():
            if child.running and not child.is_shown:
                child.is_shown = True
                seen.append(ev.Started(child.id, child.running, child.began_at))
        return seen

    def _arrived(self, delivery: Delivery) -> ev.Arrival:
        self._held[delivery.receipt] = delivery.message
        if self._barred.covers(delivery.message):
            delivery = replace(delivery, cancelled=True)
        try:
            return ev.Arrival(delivery, decode_head(delivery.message, self._config.results.accept))
        except Exception as exc:  # noqa: BLE001 - as in every node: a message that cannot be read becomes a dead letter
            return ev.Arrival(delivery, None, str(exc))

    def _run(self, child: _Child, job: fx.Job) -> None:
        """Run one job to its end, or to the death of its process."""
        delivery, final = job.arrival.delivery, job.conclude
        message = delivery.message
        frame = JobFrame(
            job.seq,
            0,
            message,
            delivery.receipt.attempt,
            delivery.history or 0,
            delivery.redelivered,
            None if final is None else (final.state, final.error, final.args),
        )
        child.running, child.is_shown, child.began_at = job.seq, False, self._clock.monotonic()
        died = final is None and self._crashes.strikes("before_body", message)
        performed = None
        if not died:
            try:
                with self._crashes.inside(message if final is None else None):
                    performed = child.context.run(child.seat.perform, frame)
            except Killed:
                died = True
                self._crashes.forget_kill()
            died = died or self._crashes.forget_kill()
            died = died or (final is None and self._crashes.strikes("after_body", message))
        child.running = 0
        if self.is_dead:
            return  # and this child with it
        if died or performed is None:
            self._died(child, (job.seq,), "killed in the sandbox")
            state = CRASHED
        else:
            state = performed.state
            self._events.append(
                ev.Finished(
                    child.id,
                    job.seq,
                    state,
                    performed.verdict,
                    performed.runtime_s,
                    performed.records,
                    performed.follow_ups,
                    passed=performed.passed,
                )
            )
        if final is None:
            self._on_ran(Ran(message.task, message.id, state, self._clock.wall()))

    def _died(self, child: _Child, running: tuple[int, ...], reason: str) -> None:
        if self._children.pop(child.id, None) is not None:
            child.seat.close()
            self._events.append(ev.Died(child.id, running, reason))

    @contextmanager
    def _waiting(self, child: _Child) -> Iterator[None]:
        """The job of this child waits for another one: its slot is free meanwhile."""
        seq = child.running
        self._events += [*self._begun(), ev.Waits(child.id, seq)]
        try:
            yield
        finally:
            self._events.append(ev.Resumes(child.id, seq))

    # ------------------------------------------------------------ what to do

    def _carry(self, effects: Sequence[fx.Effect]) -> None:
        for effect in effects:
            if self.is_dead:
                return
            if isinstance(effect, fx.Run):
                self._children[effect.child].jobs.extend(effect.jobs)
            elif isinstance(effect, fx.Settle):
                self._settle(effect)
            elif isinstance(effect, fx.Take):
                self._wants = effect.limit
            elif isinstance(effect, fx.Spawn):
                self._spawn(effect.child)
            elif isinstance(effect, fx.Recall):
                self._recall(effect)
            elif isinstance(effect, fx.Interrupt):
                self._interrupt(effect)
            elif isinstance(effect, (fx.Kill, fx.Retire)):
                child = self._children[effect.child]
                if child.running:
                    child.strike = Killed()
                else:
                    self._died(child, (), "ended")
            # Notes are for the log of a worker; a sandbox is never told to exit.

    def _spawn(self, number: int) -> None:
        def waiting() -> AbstractContextManager[None]:
            return self._waiting(child)

        env = make_env(self._config, self._tasks, self._clock)
        env.on_started = lambda record: self._backend.write((record,))
        env.propagates = (Killed, KeyboardInterrupt)  # Ctrl-C must stop the test
        child = self._children[number] = _Child(number, JobSeat(self._tasks, env, waiting=waiting))
        self._events.append(ev.ChildUp(number, 1))

    def _recall(self, effect: fx.Recall) -> None:
        child = self._children[effect.child]
        back = tuple(job.seq for job in child.jobs if job.seq in effect.seqs)
        child.jobs = deque(job for job in child.jobs if job.seq not in back)
        self._events.append(ev.Returned(child.id, back))

    def _interrupt(self, effect: fx.Interrupt) -> None:
        child = self._children[effect.child]
        if child.running == effect.seq:
            child.strike = SoftTimeLimitExceeded() if effect.how == "soft" else Killed()

    def _settle(self, effect: fx.Settle) -> None:
        settlements: list[Settlement] = []
        confirm: list[Receipt] = []
        for item in effect.items:
            records = item.records
            if item.final is not None and item.head is not None:
                final = final_record(item.final, item.head, item.reply_to, self._config.results, self._clock.wall())
                records = (*records, final)
            if item.confirm and item.receipt is not None:
                confirm.append(item.receipt)
            settlements.append(Settlement(item.receipt, item.verdict, records, item.follow_ups, item.passed))
        messages = [
            self._held.pop(one.receipt) for one in settlements if one.receipt is not None and one.receipt in self._held
        ]
        if self._dies("before_commit", messages):
            return
        settled = self._committer.commit(settlements, None).settled
        if self._dies("after_commit", messages):
            return
        if confirm or settled.stale:
            done = tuple(receipt for receipt in confirm if receipt not in settled.stale)
            self._events.append(ev.Confirmed(done, settled.stale))

    def _dies(self, point: Point, messages: Sequence[Message]) -> bool:
        """Whether the node, and its children with it, is killed here."""
        self.is_dead = self.is_dead or any(self._crashes.strikes(point, message) for message in messages)
        return self.is_dead
