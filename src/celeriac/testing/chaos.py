"""The shipped proof: many tasks on several workers whose processes are killed at random, and what came of it.

`run` sends tasks to a queue of its own, kills a process of a random worker with SIGKILL again and again until all is
done, starts anew what died, and judges (`chaos_judge`) what a client reads, what the store recorded and what the
tasks noted.

- *Lost*: a task that was accepted and of which a client reads no final state when nothing goes on any more; and one
  that was given up without having been killed three times.
- *Completed twice*: a task of which more than one final record was committed. The store keeps only one, so a book
  counts them as they are written: triggers in the transactions of a file, or what a server says that it does.
- *Silently repeated*: a task that was started again more often than the workers' logs say.
- *Recovery*: from the kill of a process until every task that it held or was running is at work or done again, as
  `chaos_judge.recoveries` has it.
"""

from __future__ import annotations

import json
import random
import secrets
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from msgspec import Struct

from celeriac.app import Celeriac
from celeriac.catalogue import AMQP_SCHEMES, is_amqp
from celeriac.model.errors import CeleriacError
from celeriac.model.message import Record
from celeriac.model.states import READY_STATES
from celeriac.stores.book import Book, RecordEntry
from celeriac.stores.sqlite_book import SqliteBook
from celeriac.stores.sqlite_files import path_of
from celeriac.testing.chaos_cast import COMMAND, Cast, ChaosError, Scene
from celeriac.testing.chaos_judge import Claim, Completion, Evidence, Final, Report, judge
from celeriac.testing.chaos_tasks import TASKS_OF_POOL, make_app, read_notes
from celeriac.wire.records import decode_record

_REDIS = frozenset({"redis", "rediss", "valkey", "valkeys", "redis+socket", "unix"})
BOOKED = frozenset({"sqlite"}) | _REDIS | frozenset(AMQP_SCHEMES)
"""Schemes of addresses whose stores tell enough for the proof."""
_BATCH = 500
"""Tasks per `app.batch()`: what a busy client sends at a time."""
_READ = 500
_LOOK_S = 0.05
_COUNT_EACH_S = 0.25
_STILL_S = 2.0
"""When nothing was completed for so long it is looked whether anything is left to do."""
_LAST_WORDS_S = 0.5
"""So long workers go on after all is done: what comes late must be seen."""
_HELD_S = 8.0
"""On RabbitMQ for so long after the last kill: what lay in the hold queue of the dead comes back, also if it is done by then."""
_JITTER = (0.5, 1.5)


class Plan(Struct, frozen=True):
    """What to do.

    `url` is the store to use, with a queue of its own in it; empty for a new file in a temporary folder.
    `patience_s`: when nothing was completed for so long, what is not done is lost.
    """

    tasks: int = 50_000
    workers: int = 8
    concurrency: int = 2
    pool: str = "prefork"
    kill_each_s: float = 1.0
    task_s: float = 0.01
    """Runs last this long on average, from nothing to twice that."""
    backlog: int | None = None
    """At most so many tasks are sent and not done; None: all are sent at once."""
    recovery_max_s: float = 10.0
    patience_s: float = 60.0
    seed: int = 0
    url: str = ""
    command: tuple[str, ...] = COMMAND
    """What stands before ``-A ... worker``."""
    settings: Mapping[str, Any] = {}
    """Of the app, by name."""
    keep: bool = False
    """Keep the folder with logs, notes and database (if it is a file); after a failure it is kept anyway."""


class Progress(Struct, frozen=True):
    """How far it is."""

    sent: int
    done: int
    tasks: int
    kills: int
    elapsed_s: float


class Outcome(Struct, frozen=True):
    """The report, and where the evidence is, if it was kept."""

    report: Report
    folder: str = ""


def run(plan: Plan, watch: Callable[[Progress], object] = lambda _progress: None) -> Outcome:
    """Carry out the proof in the calling thread; processes and files are gone when it returns or raises.

    :param watch: is called several times a second
    :raises ChaosError: if it cannot be carried out
    """
    folder = tempfile.mkdtemp(prefix="celeriac-chaos-")
    keep = False
    try:
        report = _Proof(plan, folder, watch).run()
        keep = plan.keep or not report.passed
    finally:
        if not keep:
            shutil.rmtree(folder, ignore_errors=True)
    return Outcome(report, folder if keep else "")


class _Proof:
    def __init__(self, plan: Plan, folder: str, watch: Callable[[Progress], object]) -> None:
        self._plan = plan
        self._folder = folder
        self._watch = watch
        self._chance = random.Random(plan.seed)
        # Not from the seed: two proofs may use one store.
        mark = f"chaos-{secrets.token_hex(4)}"
        self._mark = f"{mark}-"
        self._ids = [f"{self._mark}{number:08d}" for number in range(plan.tasks)]
        url, self._book = _book_of(plan.url or f"sqlite:///{folder}/chaos.db", self._mark, self._ids)
        self._scene = Scene(
            url=url,
            queue=mark,
            folder=folder,
            options=_worker_options(plan),
            command=plan.command,
            settings=plan.settings,
        )
        self._began_at = time.monotonic()
        # Moments in the book are of the wall clock.
        self._wall_s = time.time() - self._began_at

    def run(self) -> Report:
        """From an empty queue to the verdict."""
        scene = self._scene
        with ExitStack() as stack:
            app = make_app(scene.url, scene.queue, scene.folder, scene.settings)
            stack.callback(app.close)
            # Makes the store; the book of a file needs its tables.
            broker = app.make_broker()
            broker.open()
            broker.close()
            self._book.open()
            stack.callback(self._close_book)
            cast = Cast(scene, self._plan.workers)
            stack.callback(cast.kill_all)
            cast.await_ready()
            self._began_at = time.monotonic()
            sender = _Sender(app, self._ids, self._plan, self._chance.random(), self._book.reply_to)
            stack.callback(sender.stop)
            self._play(cast, sender)
            duration_s = time.monotonic() - self._began_at
            problems: list[str] = []
            if down := cast.await_up():
                problems.append(f"{down} workers did not come back")
            held_s = cast.kills[-1].at + _HELD_S - time.monotonic() if cast.kills and is_amqp(scene.url) else 0.0
            _let_pass(max(_LAST_WORDS_S, held_s))
            if left_behind := cast.stop():
                problems.append(f"{left_behind} processes of workers were left behind")
            if cast.unasked:
                problems.append(f"{cast.unasked} workers ended that nobody had killed")
            return judge(self._evidence(app, cast, duration_s, problems), self._plan.recovery_max_s)

    def _close_book(self) -> None:
        # The store may be what broke; then that was told.
        with suppress(CeleriacError):
            if self._plan.url:
                self._book.erase(self._scene.queue)
            self._book.close()

    def _play(self, cast: Cast, sender: _Sender) -> None:
        """Kill until all is done, or nothing goes on any more. Raises ChaosError, and what the sender raised."""
        plan = self._plan
        kill_at = time.monotonic() + self._next_kill_s()
        moved_at = counted_at = 0.0
        done = -1
        while True:
            now = time.monotonic()
            if now >= kill_at:
                cast.kill_one(self._chance)
                kill_at = now + self._next_kill_s()
            cast.look_after()
            if now - counted_at >= _COUNT_EACH_S:
                counted_at = now
                before, done = done, self._book.completed()
                if done != before or moved_at == 0.0:
                    moved_at = now
                self._watch(Progress(sender.sent, done, plan.tasks, len(cast.kills), now - self._began_at))
                still_s = now - moved_at
                # What is lost is never done, and must not keep the others from being sent.
                sender.done = max(sender.done, sender.sent if still_s > _STILL_S and not self._book.waiting() else done)
                if sender.finished() and (done >= plan.tasks or still_s > _STILL_S) and self._book.waiting() == 0:
                    return
                if still_s > plan.patience_s:
                    return
            _let_pass(_LOOK_S)

    def _next_kill_s(self) -> float:
        return self._plan.kill_each_s * self._chance.uniform(*_JITTER)

    def _evidence(self, app: Celeriac, cast: Cast, duration_s: float, problems: list[str]) -> Evidence:
        if damage := self._book.damage():
            problems.append(f"the store is damaged: {damage}")
        return Evidence(
            ids=self._ids,
            finals=_heard(self._book.records()) if self._book.reply_to else _finals(app, self._ids),
            runs=list(read_notes(self._folder)),
            kills=cast.kills,
            claims=self._claims(),
            completions=[
                Completion(entry.id, entry.state, entry.at - self._wall_s)
                for entry in self._book.records()
                if entry.state in READY_STATES
            ],
            duration_s=duration_s,
            waiting=self._book.waiting(),
            problems=tuple(problems),
            may_repeat=bool(self._book.reply_to),
            warned=cast.warned(),
        )

    def _claims(self) -> list[Claim]:
        held: dict[str, Claim] = {}
        found: list[Claim] = []
        for entry in self._book.claims():
            at = entry.at - self._wall_s
            before = held.pop(entry.id, None)
            if before is not None:
                found.append(Claim(before.id, before.node, before.from_at, at))
            if entry.node is not None:
                held[entry.id] = Claim(entry.id, entry.node, at)
        return found + list(held.values())


def _book_of(url: str, mark: str, ids: Sequence[str]) -> tuple[str, Book]:
    """The address for workers, which have another working directory, and the book of that store."""
    scheme = url.partition(":")[0]
    id_length = len(ids[0]) if ids else 0
    if scheme == "sqlite":
        path = str(Path(path_of(url)).absolute())
        return f"sqlite:///{path}", SqliteBook(path, mark, id_length)
    if scheme in _REDIS:
        from celeriac.stores.redis_book import RedisBook  # loads the driver

        return url, RedisBook(url, mark, id_length)
    if scheme in AMQP_SCHEMES:
        from celeriac.stores.amqp_book import AmqpBook  # loads the codec

        return url, AmqpBook(url, mark, len(ids))
    raise ChaosError(
        f"chaos cannot see in {scheme} whether a completion was recorded twice; use SQLite, Redis or RabbitMQ"
    )


def _worker_options(plan: Plan) -> tuple[str, ...]:
    """As many tasks at once in each pool."""
    pools = "prefork,asyncio" if plan.pool == "mixed" else plan.pool
    slots = ("--async-slots", str(plan.concurrency)) if "asyncio" in pools else ()
    return ("-P", pools, "-c", str(plan.concurrency), *slots)


def _let_pass(seconds: float) -> None:
    threading.Event().wait(seconds)


def _finals(app: Celeriac, ids: Sequence[str]) -> dict[str, Final]:
    """What a client reads of those that are done."""
    backend = app.make_backend()
    assert backend is not None, "chaos keeps results"
    finals: dict[str, Final] = {}
    backend.open()
    try:
        for start in range(0, len(ids), _READ):
            for record in backend.read(ids[start : start + _READ]):
                if record is not None and record.state in READY_STATES:
                    result = decode_record(record).result
                    finals[record.id] = Final(record.state, result if isinstance(result, str) else "")
    finally:
        backend.close()
    return finals


def _heard(records: Sequence[RecordEntry]) -> dict[str, Final]:
    """The same where records come to who has sent the task: the first final one of each."""
    finals: dict[str, Final] = {}
    for entry in records:
        if entry.state in READY_STATES and entry.id not in finals:
            result = decode_record(Record(entry.id, entry.state, entry.payload)).result
            finals[entry.id] = Final(entry.state, result if isinstance(result, str) else "")
    return finals


class _Sender(threading.Thread):
    """Sends all tasks while workers work and die."""

    def __init__(self, app: Celeriac, ids: Sequence[str], plan: Plan, seed: float, reply_to: str) -> None:
        super().__init__(name="chaos-sender", daemon=True)
        self._app = app
        self._ids = ids
        self._reply_to = reply_to or None
        self._task_s = plan.task_s
        self._names = TASKS_OF_POOL[plan.pool]
        self._chance = random.Random(seed)
        self._stopping = threading.Event()
        self._error: BaseException | None = None
        self._backlog = plan.backlog or len(ids)
        self.sent = 0
        self.done = 0
        """So many take no room in the backlog any more."""
        self.start()

    def run(self) -> None:
        """Until all are sent, or told to stop."""
        try:
            tasks = [self._app.tasks[name] for name in self._names]
            while self.sent < len(self._ids) and not self._stopping.is_set():
                end = min(self.sent + _BATCH, self.done + self._backlog, len(self._ids))
                if end == self.sent:
                    self._stopping.wait(_LOOK_S)
                with self._app.batch():
                    for number, task_id in enumerate(self._ids[self.sent : end], self.sent):
                        seconds = round(self._chance.uniform(0.0, 2 * self._task_s), 6)
                        tasks[number % len(tasks)].apply_async((seconds,), task_id=task_id, reply_to=self._reply_to)
                self.sent = end
        except BaseException as exc:
            self._error = exc

    def finished(self) -> bool:
        """Whether all are sent. Raises ChaosError if that failed."""
        if self._error is not None:
            raise ChaosError(f"sending failed: {self._error}") from self._error
        return self.sent == len(self._ids)

    def stop(self) -> None:
        """End before the next batch. Idempotent."""
        self._stopping.set()
        self.join(30.0)


def as_json(outcome: Outcome, plan: Plan) -> str:
    """Report and seed as one JSON object."""
    report = outcome.report
    return json.dumps(
        {
            "passed": report.passed,
            **{name: getattr(report, name) for name in report.__struct_fields__},
            "seed": plan.seed,
            "folder": outcome.folder,
        },
        indent=2,
    )
