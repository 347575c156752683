"""Playing a program, in a sandbox or with a real worker."""

from __future__ import annotations

import os
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import msgspec

from celeriac import Celeriac
from celeriac.result import GroupResult
from celeriac.testing import Sandbox
from support.apps.bystander_jobs import NOTES_FILE, PAUSE_S, WORK_S, Call, Note, Recorder, make_app, signature_of
from support.bystanders.programs import TASKS, Act, Program, Send, calls_of, walk
from support.waiting import SCALE, WAIT_S
from support.workers import Site

QUEUE = "celery"
_PERIOD_S = 4.0


class Outcome(NamedTuple):
    """What a caller sees. A group has the state of a member that has not succeeded, if there is one."""

    is_final: bool
    state: str
    value: Any = None


@dataclass
class Trace:
    """What has happened in one play of a program."""

    notes: list[Note] = field(default_factory=list)
    notes_before_act: int | None = None
    running_at_act: set[str] = field(default_factory=set)
    """The tasks that the worker counted as running after the act, although they may not have noted their start yet."""
    caught_at_work: Note | None = None
    """The start of the work during which the act came, if that work certainly lasted until the worker knew of it."""
    has_missed: bool = False
    """Whether a deletion has found no waiting message, or the target has begun in time not to expire."""
    same_as_target: set[str] = field(default_factory=set)
    """The labels of the calls for which `delay` had returned the target's id."""
    outcomes: dict[str, Outcome] = field(default_factory=dict)
    """Those of the calls that the program has made itself, by label."""
    unfinished: set[str] = field(default_factory=set)
    """The labels of the calls that have started and have no final state."""
    leftovers: list[str] = field(default_factory=list)

    def notes_after_act(self) -> list[Note]:
        return self.notes[self.notes_before_act :]

    def has_run_again(self, label: str) -> bool:
        """Return whether a periodic call has had a run that began after the act."""
        earlier_ticks = {note.tick for note in self.notes[: self.notes_before_act or 0]}
        return any(note.label == label and note.event == "end" for note in self.notes if note.tick not in earlier_ticks)


def outcome_of(result: Any) -> Outcome:
    if isinstance(result, GroupResult):
        members = [outcome_of(member) for member in result.results]
        state = next((member.state for member in members if member.state != "SUCCESS"), "SUCCESS")
        return Outcome(all(member.is_final for member in members), state, [member.value for member in members])
    return Outcome(result.ready(), result.state, result.result)


class World(ABC):
    """Plays one program. A subclass provides the worker and the time."""

    poll_s: float
    patience_s: float

    def __init__(self, app: Celeriac, program: Program, act: Act | None) -> None:
        self.app = app
        self.program = program
        self.act = act
        self.trace = Trace()
        self._results: dict[str, Any] = {}
        self._starts_until_act = 0
        self._agenda: list[tuple[float, Callable[[], object]]] = []

    @abstractmethod
    def now_s(self) -> float:
        """Return the time since the play began."""

    @abstractmethod
    def sleep(self, duration_s: float) -> None:
        """Let the worker go on, and pass its notes to `observe`."""

    @abstractmethod
    def running_tasks(self) -> set[str]:
        """Return `Trace.running_at_act`, once the worker knows of the act and all notes so far are observed."""

    @abstractmethod
    def kill(self, during: Note | None) -> None:
        """Kill the process that has written a note, or else the whole worker."""

    @abstractmethod
    def restart(self) -> None:
        """Replace the worker."""

    def play(self) -> Trace:
        """Make the calls, apply the act, and wait until nothing is left to run."""
        trace = self.trace
        self._agenda = [(send.at_s, partial(self._send, send)) for send in self.program]
        if self.act is not None:
            self._agenda.append((self.act.at_s, self._prepare_act))
        periodic = [send.call.label for send in self.program if send.is_periodic]
        self._wait_until(lambda: all(map(trace.has_run_again, periodic)) and self._have_results())
        if self._starts_until_act:  # less work has started than it has waited for
            self._apply_act(during=None)
            self._wait_until(lambda: all(map(trace.has_run_again, periodic)))
        for label in periodic:
            self.app.schedules.remove(label)
        self._wait_until(lambda: not self._leftovers() and not self._unfinished())
        trace.outcomes = {label: outcome_of(result) for label, result in self._results.items()}
        trace.unfinished = self._unfinished()
        trace.leftovers = self._leftovers()
        if self.act is not None:
            trace.leftovers += self._taken_keys()
        return trace

    def observe(self, notes: list[Note]) -> bool:
        """Record notes. Apply the act if it has waited for one of them, and return whether it has."""
        self.trace.notes += [note for note in notes if note.label != "probe"]
        for note in notes:
            if note.event == "start" and self._starts_until_act:
                self._starts_until_act -= 1
                if not self._starts_until_act:
                    self._apply_act(during=note)
                    return True
        return False

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Work through the agenda, and wait for a condition. If that never holds, the checks will say what is wrong."""
        deadline_s = self.now_s() + self.patience_s
        while self._agenda or (not condition() and self.now_s() < deadline_s):
            self._agenda.sort(key=lambda entry: entry[0])
            wait_s = self._agenda[0][0] - self.now_s() if self._agenda else self.poll_s
            if wait_s > 1e-6:
                self.sleep(min(wait_s, self.poll_s))
            else:
                _, action = self._agenda.pop(0)
                action()

    def _send(self, send: Send) -> None:
        call = send.call
        if send.is_periodic:
            args = [msgspec.to_builtins(call)]
            self.app.schedules.add(call.label, call.kind, _PERIOD_S, args=args, options={"task_id": call.task_id})
            return
        options = {}
        if self.act is not None and self.act.name == "expire" and self.act.target is call:
            options["expires"] = self.act.at_s - send.at_s
            if call.kind not in {"debounced", "ordered"}:  # these refuse a countdown
                options["countdown"] = 0.75 * PAUSE_S
        self._results[call.label] = signature_of(self.app, call).apply_async(**options)

    # The act.

    def _prepare_act(self) -> None:
        self._starts_until_act = self.act.at_start
        if not self.act.at_start:
            self._apply_act(during=None)

    def _apply_act(self, during: Note | None) -> None:
        self._starts_until_act = 0
        act = self.act
        trace = self.trace
        result = self._results.get(act.target.label) or self.app.AsyncResult(act.target.task_id)
        trace.same_as_target = {label for label, other in self._results.items() if other.id == result.id}
        if act.name in {"revoke", "terminate"}:
            # Only by its id, as another process would.
            self.app.control.revoke(result.id, terminate=act.name == "terminate")
        elif act.name == "delete":
            trace.has_missed = not self.app.operations.queues.deleting(QUEUE, result.id).run().count
        elif act.name == "pause":
            self._pause(act.target)
        trace.running_at_act = self.running_tasks()
        trace.notes_before_act = len(trace.notes)
        if act.name == "expire":
            # A durable task that has begun never expires, and a replacement does not inherit the expiry.
            has_begun = any(note.label == act.target.label and note.stage == "first" for note in trace.notes)
            trace.has_missed = has_begun
        if act.restarts:
            self._agenda.append((self.now_s(), self.restart))
        if act.name == "kill":
            self.kill(during)

    def _pause(self, target: Call) -> None:
        queues = self.app.operations.queues
        task = next(call.kind for call in walk([target]) if call.kind in self.app.tasks)
        queues.pause_task(task)
        self._agenda.append((self.now_s() + 2 * PAUSE_S, partial(queues.resume_task, task)))

    # What is left.

    def _have_results(self) -> bool:
        return all(result.ready() for result in self._results.values())

    def _unfinished(self) -> set[str]:
        labels = {note.task_id: note.label for note in self.trace.notes if note.task_id}
        return {label for task_id, label in labels.items() if not self.app.AsyncResult(task_id).ready()}

    def _leftovers(self) -> list[str]:
        operations = self.app.operations
        (counts,) = operations.queues.list(QUEUE, exact=True)
        workflows = operations.workflows.list(limit=None).workflows
        found = {
            "messages and timers": counts.waiting + counts.running + counts.parked,
            "places": operations.limits.use("place").running,
            "durable tasks": [each.id for each in workflows if each.kind == "durable" and each.state != "FAILURE"],
        }
        return [f"{name}: {value}" for name, value in found.items() if value]

    def _taken_keys(self) -> list[str]:
        """Make a new call with each key of the program, and describe those that do not succeed."""
        keys = sorted({(call.kind, call.key) for call in calls_of(self.program).values() if call.kind in TASKS})
        probes = {(kind, key): self.app.tasks[kind].delay(Call(kind, "probe", key)) for kind, key in keys}
        self._wait_until(lambda: all(probe.ready() for probe in probes.values()))
        return [f"key {key}: a new call is {probe.state}" for key, probe in probes.items() if not probe.successful()]


class SandboxWorld(World):
    """Work takes no time here, except for the piece during which the act comes. Other tasks go on meanwhile."""

    poll_s = 1.0
    patience_s = 90.0

    def __init__(self, sandbox: Sandbox, program: Program, act: Act | None) -> None:
        super().__init__(sandbox.app, program, act)
        self._sandbox = sandbox

    def now_s(self) -> float:
        return self._sandbox.clock.monotonic()

    def sleep(self, duration_s: float) -> None:
        self._sandbox.advance(duration_s)

    def running_tasks(self) -> set[str]:
        # Only a call that waits for its batch is running without having noted that.
        claimed = self.app._celeriac.producer.broker().admin.peek(QUEUE, 100, "claimed")
        return {claim.message.task for claim in claimed} & {"batch"}

    def kill(self, during: Note | None) -> None:
        if during is None:
            self.restart()
        else:
            self._sandbox.kill()

    def restart(self) -> None:
        self._sandbox._discard_node(self._sandbox._worker_node())


class SandboxPlayer(Recorder):
    """Plays any number of programs with one app, each in a sandbox of its own."""

    work_s = 0.0
    _world: SandboxWorld

    def __init__(self, broker: str = "memory://bystanders") -> None:
        self.app = make_app(self, broker)

    def add(self, notes: list[Note]) -> None:
        if self._world.observe(notes):
            self._world.trace.caught_at_work = notes[0]
            self._world.sleep(WORK_S)

    def play(self, program: Program, act: Act | None = None) -> Trace:
        with Sandbox(self.app, concurrency=2, schedules=any(send.is_periodic for send in program)) as sandbox:
            self._world = SandboxWorld(sandbox, program, act)
            return self._world.play()


class RealWorld(World):
    """A worker with two prefork children, and a scheduler if the program needs one."""

    poll_s = 0.05
    patience_s = 45.0 * SCALE

    def __init__(self, site: Site, program: Program, act: Act) -> None:
        super().__init__(site.app, program, act)
        self._site = site
        self._lines_read = 0
        if any(send.is_periodic for send in program):
            site.start_command("beat")
        self._start_worker()
        self._began_at = time.monotonic()

    def now_s(self) -> float:
        return time.monotonic() - self._began_at

    def sleep(self, duration_s: float) -> None:
        time.sleep(duration_s)
        lines = self._site.lines(NOTES_FILE)[self._lines_read :]
        self._lines_read += len(lines)
        self.observe([msgspec.json.decode(line, type=Note) for line in lines])

    def running_tasks(self) -> set[str]:
        (active,) = self.app.control.inspect(timeout=WAIT_S, limit=1).active().values()
        self.sleep(0)
        return {task["name"] for task in active}

    def kill(self, during: Note | None) -> None:
        if during is None:
            self._site.worker.kill_all()
            self._start_worker()
        else:
            with suppress(ProcessLookupError):  # it was a spare child, and has exited
                os.kill(during.pid, signal.SIGKILL)

    def restart(self) -> None:
        self._site.worker.stop()
        self._start_worker()

    def _start_worker(self) -> None:
        self._site.start_worker("-c", "2", "--", f"worker_lease_s={5 * SCALE}")
