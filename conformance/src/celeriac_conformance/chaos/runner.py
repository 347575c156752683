"""The chaos test: run many tasks on several workers while killing their processes at random.

`run` sends tasks to a dedicated queue. Until all tasks are done, it repeatedly kills a process of a random worker with
SIGKILL and restarts dead workers. Then `celeriac_conformance.chaos.verdict` compares the results that a client reads, the
store's audit log and the tasks' own run logs.

- *Lost*: an accepted task that has no final state once all activity has stopped, or that was given up without having
  been killed three times.
- *Completed twice*: a task for which more than one final record was committed. The store keeps only one, so the audit
  log counts them as they are written, using SQLite triggers or the server's own reports.
- *Silently repeated*: a task that was restarted more often than the workers logged.
- *Out of order*: a task that was started before an earlier one of its key was over, or that repeated a recorded step.
- *Wrong refund*: a durable task that was revoked after its charge and did not refund it, or that refunded in any other case.
- *Wrong bundle*: a bundle whose counts are not those of its tasks, or whose `on_end` came never, twice or early.
- *Recovery*: the time from the kill of a process until every task that it held is running again or done; see
  `celeriac_conformance.chaos.verdict.recoveries`.
"""

from __future__ import annotations

import heapq
import random
import secrets
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec import Struct

from celeriac._core.model.errors import CeleriacError, TaskRevokedError
from celeriac._core.model.message import Record
from celeriac._core.model.states import READY_STATES
from celeriac._core.runtime.batches import batched
from celeriac._core.wire.records import decode_record
from celeriac._features.durable.journals.messages import without_spent_timers
from celeriac._features.durable.journals.store import journal_key
from celeriac.adapters.sqlite.connection import database_path
from celeriac.adapters.table import AMQP_SCHEMES, BROKERS, broker_row
from celeriac.app.base import Celeriac
from celeriac_conformance.chaos.audit.base import AuditLog, RecordEntry
from celeriac_conformance.chaos.audit.sqlite import SqliteAuditLog
from celeriac_conformance.chaos.bundles import ChaosBundles
from celeriac_conformance.chaos.separate_results import BROKERS_WITHOUT_RESULTS, SeparateResultsLog, results_url
from celeriac_conformance.chaos.tasks import TASKS_OF_POOL, Workload, make_app, owner_id, read_run_logs
from celeriac_conformance.chaos.verdict import ChaosReport, ClaimInterval, Completion, Evidence, FinalResult, judge
from celeriac_conformance.chaos.workers import COMMAND, ChaosCluster, ChaosError, ChaosWorkerConfig

_REDIS = frozenset({"redis", "rediss", "valkey", "valkeys", "redis+socket", "unix"})
_MYSQL_DRIVERS = ("", "+pymysql", "+mysqldb")
_DRIVERS = {"postgresql": ("", "+psycopg", "+psycopg2"), "mysql": _MYSQL_DRIVERS, "mariadb": _MYSQL_DRIVERS}
_SQL = frozenset(
    f"{prefix}{name}{driver}"
    for prefix in ("", "sqla+", "sqlalchemy+")
    for name, drivers in _DRIVERS.items()
    for driver in drivers
)
_WITHOUT_RESULTS = frozenset(each for row in BROKERS if row.name in BROKERS_WITHOUT_RESULTS for each in row.schemes)
SUPPORTED_SCHEMES = frozenset({"sqlite"}) | _SQL | _REDIS | frozenset(AMQP_SCHEMES) | _WITHOUT_RESULTS
"""URL schemes of the stores that have an audit log, which the chaos test needs."""
SUPPORTED_NAMES = "SQLite, PostgreSQL, MySQL, Redis, RabbitMQ, Kafka, Pub/Sub or Azure Storage Queues"
_BATCH = 500
"""Tasks per `app.batch()`, typical of a busy client."""
_READ = 500
_BACKLOG_PER_SLOT = 20
_SENT_TWICE_SHARE = 0.25
_CANCELLED_SHARE = 0.25
"""The shares of durable tasks that are sent twice and revoked. A task may be in both."""
_POLL_S = 0.05
_COUNT_EACH_S = 0.25
_STALLED_S = 2.0
"""After this long without a completion, pause the kills and check whether any messages are left."""
_LINGER_S = 0.5
"""How long workers keep running after all tasks are done, so that late duplicates are detected."""
_HELD_S = 8.0
"""On RabbitMQ, how long to wait after the last kill.

Messages in a dead worker's hold queue are redelivered even if their tasks have finished by then.
"""
_JITTER = (0.5, 1.5)


class ChaosPlan(Struct, frozen=True):
    """Parameters of a chaos test.

    Attributes:
        url: The store to use; the test creates its own queue there. If empty, a SQLite file in a temporary folder.
        stall_timeout_s: After this many seconds without a completion, the unfinished tasks count as lost.
    """

    tasks: int = 50_000
    workers: int = 8
    concurrency: int = 2
    pool: str = "prefork"
    workload: Workload = "plain"
    kill_each_s: float = 1.0
    task_s: float = 0.01
    """Mean task duration in seconds. Durations are uniform between zero and twice this value."""
    backlog: int | None = None
    """Maximum number of sent but unfinished tasks. None sends all tasks at once, unless they are durable or bundled."""
    recovery_max_s: float = 10.0
    stall_timeout_s: float = 60.0
    seed: int = 0
    url: str = ""
    command: tuple[str, ...] = COMMAND
    """The part of the worker command that precedes ``-A ... worker``."""
    settings: Mapping[str, Any] = {}
    """Additional app settings."""
    keep: bool = False
    """Keep the folder with the logs and the SQLite database, if any. It is always kept after a failure."""

    def key_of(self, number: int) -> int:
        """Return the key of the task with this number. There are about two keys per slot, so that all slots are busy."""
        return number % (2 * self.workers * self.concurrency + 1)


class ChaosProgress(Struct, frozen=True):
    """Progress of a running chaos test."""

    sent: int
    done: int
    tasks: int
    kills: int
    elapsed_s: float


class ChaosOutcome(Struct, frozen=True):
    """The report of a chaos test and, if it was kept, the folder with its logs."""

    report: ChaosReport
    folder: str = ""


def run(plan: ChaosPlan, watch: Callable[[ChaosProgress], object] = lambda _progress: None) -> ChaosOutcome:
    """Run a chaos test in the calling thread.

    Worker processes are always cleaned up. Files are deleted unless the report shows a failure or `plan.keep` is set.

    Args:
        plan: The test parameters.
        watch: Progress callback, called several times a second.

    Raises:
        ChaosError: The test cannot be run.
    """
    folder = tempfile.mkdtemp(prefix="celeriac-chaos-")
    keep = False
    try:
        report = _ChaosRun(plan, folder, watch).run()
        keep = plan.keep or not report.passed
    finally:
        if not keep:
            shutil.rmtree(folder, ignore_errors=True)
    return ChaosOutcome(report, folder if keep else "")


class _ChaosRun:
    def __init__(self, plan: ChaosPlan, folder: str, watch: Callable[[ChaosProgress], object]) -> None:
        self._plan = plan
        self._folder = folder
        self._watch = watch
        self._rng = random.Random(plan.seed)
        # Not derived from the seed, because two tests may share a store.
        mark = f"chaos-{secrets.token_hex(4)}"
        self._mark = f"{mark}-"
        self._ids = [f"{self._mark}{number:08d}" for number in range(plan.tasks)]
        url, self._audit_log = make_audit_log(plan.url or f"sqlite:///{folder}/chaos.db", self._mark, self._ids, folder)
        self._may_repeat = results_url(url, folder) != url
        """Whether a result is stored before, instead of with, the acknowledgement."""
        if plan.workload != "plain" and self._may_repeat:
            raise ChaosError(f"the workload {plan.workload!r} needs SQLite, PostgreSQL, MySQL or Redis")
        self._config = ChaosWorkerConfig(
            url=url,
            queue=mark,
            folder=folder,
            options=_worker_options(plan),
            command=plan.command,
            settings=plan.settings,
            workload=plan.workload,
        )
        self._finished: set[str] = set()
        """The durable tasks that were seen to have a final result."""
        self._began_at = time.monotonic()
        # Audit log timestamps use the wall clock.
        self._wall_s = time.time() - self._began_at

    def run(self) -> ChaosReport:
        """Run the test from an empty queue to the report."""
        config = self._config
        with ExitStack() as stack:
            app = make_app(config.url, config.queue, config.folder, config.settings, config.workload)
            stack.callback(app.close)
            # Opening a broker creates the store. The SQLite audit log needs its tables.
            broker = app._celeriac.make_broker()
            broker.open()
            broker.close()
            self._audit_log.open()
            stack.callback(self._close_audit_log, app)
            cluster = ChaosCluster(config, self._plan.workers)
            stack.callback(cluster.kill_all)
            cluster.await_ready()
            self._began_at = time.monotonic()
            seed = self._rng.random()
            producer = _Producer(app, self._ids, self._plan, seed, self._audit_log.reply_to, self._bundles(app))
            stack.callback(producer.stop)
            self._kill_until_done(app, cluster, producer)
            duration_s = time.monotonic() - self._began_at
            producer.stop()
            problems: list[str] = []
            if down := cluster.await_up():
                problems.append(f"{down} workers did not restart")
            held_s = (
                cluster.kills[-1].at + _HELD_S - time.monotonic()
                if cluster.kills and broker_row(config.url).name == "amqp"
                else 0.0
            )
            _sleep(max(_LINGER_S, held_s))
            if left_behind := cluster.stop():
                problems.append(f"{left_behind} worker processes were left behind")
            if cluster.unexpected_exits:
                problems.append(f"{cluster.unexpected_exits} workers exited without being killed")
            return judge(self._evidence(app, cluster, producer, duration_s, problems), self._plan.recovery_max_s)

    def _bundles(self, app: Celeriac) -> ChaosBundles | None:
        return ChaosBundles(app, self._config.queue, self._ids) if self._plan.workload == "bundle" else None

    def _close_audit_log(self, app: Celeriac) -> None:
        # If the store itself failed, that error has already been reported.
        with suppress(CeleriacError):
            if self._plan.url:
                self._audit_log.erase(self._config.queue)
                for ids in batched(self._ids, _READ) if self._plan.workload == "durable" else ():
                    app._celeriac.state_store.open("chaos").delete_many([journal_key(each) for each in ids])
                if bundles := self._bundles(app):
                    bundles.erase()
            self._audit_log.close()
            # Otherwise the app's console would list the killed workers as lost.
            for record in app.operations.workers.records() if self._plan.url else ():
                if self._config.queue in record.queues:
                    app.operations.workers.dismiss(record.name)

    def _kill_until_done(self, app: Celeriac, cluster: ChaosCluster, producer: _Producer) -> None:
        """Kill processes until all tasks are done or progress stops. Raises ChaosError, also if sending failed."""
        plan = self._plan
        kill_at = time.monotonic() + self._next_kill_s()
        moved_at = time.monotonic()
        counted_at = 0.0
        done = -1
        log = self._audit_log
        # Where claimed messages are not counted, an empty queue does not prove that the unfinished tasks are lost.
        is_exact = not isinstance(log, SeparateResultsLog) or log.sees_claimed()
        stalled_s = _STALLED_S if is_exact else plan.stall_timeout_s
        while True:
            now = time.monotonic()
            # On a busy machine, kills can come faster than workers start, and the waiting tasks would count as lost.
            is_advancing = now - moved_at < _STALLED_S
            if now >= kill_at and is_advancing:
                cluster.kill_one(self._rng)
                kill_at = now + self._next_kill_s()
            cluster.restart_dead()
            if now - counted_at >= _COUNT_EACH_S:
                counted_at = now
                before = done
                done = self._count_done(app, producer.sent)
                if done != before:
                    moved_at = now
                self._watch(ChaosProgress(producer.sent, done, plan.tasks, len(cluster.kills), now - self._began_at))
                still_s = now - moved_at
                # Lost tasks never finish, and must not fill the backlog and block the remaining sends.
                producer.done = max(
                    producer.done, producer.sent if still_s > stalled_s and not self._count_waiting(app) else done
                )
                if (
                    producer.finished()
                    and (done >= plan.tasks or still_s > stalled_s)
                    and self._count_waiting(app) == 0
                ):
                    return
                if still_s > plan.stall_timeout_s:
                    return
            _sleep(_POLL_S)

    def _count_done(self, app: Celeriac, sent: int) -> int:
        if self._plan.workload != "durable":
            return self._audit_log.completed()
        # Duplicates and revocations add records to the audit log.
        unfinished = [each for each in self._ids[:sent] if each not in self._finished]
        self._finished.update(_read_final_results(app, unfinished))
        return len(self._finished)

    def _count_waiting(self, app: Celeriac) -> int:
        """Count the messages that are left, without the spent timers of the tasks that have waited for their refunds."""
        if self._plan.workload == "bundle":  # an audit log may see neither the notes of bundles nor their `on_end`
            admin = app._celeriac.producer.broker().admin
            assert admin is not None, "each store that this workload accepts has an admin"
            return sum(each.ready + each.delayed + each.claimed for each in admin.depth([self._config.queue]))

        count = self._audit_log.waiting()
        if not count or self._plan.workload != "durable":
            return count

        broker = app._celeriac.producer.broker()
        if broker.admin is None or not broker.facts.admin_sees_all:
            return count
        delayed = broker.admin.peek(self._config.queue, count, "delayed")
        return count - len(delayed) + len(without_spent_timers(app, delayed))

    def _next_kill_s(self) -> float:
        return self._plan.kill_each_s * self._rng.uniform(*_JITTER)

    def _evidence(
        self, app: Celeriac, cluster: ChaosCluster, producer: _Producer, duration_s: float, problems: list[str]
    ) -> Evidence:
        if damage := self._audit_log.damage():
            problems.append(f"the store is damaged: {damage}")
        bundles = self._bundles(app)
        return Evidence(
            ids=self._ids,
            finals=_final_results_from_replies(self._audit_log.records())
            if self._audit_log.reply_to
            else _read_final_results(app, self._ids),
            runs=list(read_run_logs(self._folder)),
            kills=cluster.kills,
            claims=self._claims(),
            completions=[
                Completion(entry.id, entry.state, entry.at - self._wall_s)
                for entry in self._audit_log.records()
                if entry.state in READY_STATES
            ],
            duration_s=duration_s,
            waiting=self._count_waiting(app),
            problems=tuple(problems),
            may_repeat=self._may_repeat,
            warned=cluster.warned(),
            keys={each: self._plan.key_of(number) for number, each in enumerate(self._ids)}
            if self._plan.workload == "ordered"
            else {},
            sent_twice=frozenset(producer.sent_twice),
            cancelled=frozenset(producer.cancelled),
            bundles=bundles.evidence(self._folder) if bundles else (),
        )

    def _claims(self) -> list[ClaimInterval]:
        held: dict[str, ClaimInterval] = {}
        found: list[ClaimInterval] = []
        for entry in self._audit_log.claims():
            at = entry.at - self._wall_s
            before = held.pop(entry.id, None)
            if before is not None:
                found.append(ClaimInterval(before.id, before.node, before.from_at, at))
            if entry.node is not None:
                held[entry.id] = ClaimInterval(owner_id(entry.id), entry.node, at)
        return found + list(held.values())


def make_audit_log(url: str, mark: str, ids: Sequence[str], folder: str) -> tuple[str, AuditLog]:
    """Return the URL for the workers, which run in another directory, and the store's audit log."""
    scheme = url.partition(":")[0]
    id_length = len(ids[0]) if ids else 0
    if scheme == "sqlite":
        path = str(Path(database_path(url)).absolute())
        return f"sqlite:///{path}", SqliteAuditLog(path, mark, id_length)
    if scheme in _SQL:
        from celeriac_conformance.chaos.audit.sql import SqlAuditLog  # loads SQLAlchemy

        return url, SqlAuditLog(url, mark)
    if scheme in _REDIS:
        from celeriac_conformance.chaos.audit.redis import RedisAuditLog  # loads the driver

        return url, RedisAuditLog(url, mark, id_length)
    if scheme in AMQP_SCHEMES:
        from celeriac_conformance.chaos.audit.amqp import AmqpAuditLog  # loads the codec

        return url, AmqpAuditLog(url, mark, len(ids))
    if scheme in _WITHOUT_RESULTS:
        return url, SeparateResultsLog(url, folder, mark, id_length)
    raise ChaosError(f"chaos cannot detect duplicate completions on {scheme}; use {SUPPORTED_NAMES}")


def _worker_options(plan: ChaosPlan) -> tuple[str, ...]:
    """Return worker options that give every pool the same concurrency."""
    pools = "prefork,asyncio" if plan.pool == "mixed" else plan.pool
    slots = ("--async-slots", str(plan.concurrency)) if "asyncio" in pools else ()
    return ("-P", pools, "-c", str(plan.concurrency), *slots)


def _sleep(seconds: float) -> None:
    threading.Event().wait(seconds)


def _read_final_results(app: Celeriac, ids: Sequence[str]) -> dict[str, FinalResult]:
    """Read the final results of the finished tasks from the backend, as a client would."""
    backend = app._celeriac.make_backend()
    assert backend is not None, "the chaos app has a result backend"
    finals: dict[str, FinalResult] = {}
    backend.open()
    try:
        for start in range(0, len(ids), _READ):
            for record in backend.read(ids[start : start + _READ]):
                if record is not None and record.state in READY_STATES:
                    result = decode_record(record).result
                    finals[record.id] = FinalResult(record.state, result if isinstance(result, str) else "")
    finally:
        backend.close()
    return finals


def _final_results_from_replies(records: Sequence[RecordEntry]) -> dict[str, FinalResult]:
    """Return the first final result of each task, for backends that send results to the caller."""
    finals: dict[str, FinalResult] = {}
    for entry in records:
        if entry.state in READY_STATES and entry.id not in finals:
            result = decode_record(Record(entry.id, entry.state, entry.payload)).result
            finals[entry.id] = FinalResult(entry.state, result if isinstance(result, str) else "")
    return finals


class _Disturbance(NamedTuple):
    """What is done to a durable task once `after_done` tasks are done."""

    after_done: int
    number: int
    action: Literal["send", "revoke"]


class _Producer(threading.Thread):
    """Thread that sends all tasks while the workers run. It also sends some durable tasks again, and revokes some."""

    def __init__(
        self,
        app: Celeriac,
        ids: Sequence[str],
        plan: ChaosPlan,
        seed: float,
        reply_to: str,
        bundles: ChaosBundles | None,
    ) -> None:
        super().__init__(name="chaos-sender", daemon=True)
        self._app = app
        self._ids = ids
        self._reply_to = reply_to or None
        self._bundles = bundles
        self._plan = plan
        self._names = TASKS_OF_POOL[plan.pool]
        self._rng = random.Random(seed)
        # Drawn once, because a durable task that is sent again with other arguments is refused.
        self._durations_s = [round(self._rng.uniform(0.0, 2 * plan.task_s), 6) for _ in ids]
        self._stopping = threading.Event()
        self._error: BaseException | None = None
        # A durable task continues at the end of the queue, and a long wait there would count as a slow recovery.
        # Bundles take turns, so in a full backlog they would all end in the last moment, when few kills are left.
        is_bounded = plan.workload in ("durable", "bundle")
        most = _BACKLOG_PER_SLOT * plan.workers * plan.concurrency if is_bounded else len(ids)
        self._backlog = plan.backlog or most
        self.sent = 0
        self.done = 0
        """Number of tasks that no longer count towards the backlog."""
        self.sent_twice: set[str] = set()
        self.cancelled: set[str] = set()
        self._disturbances: list[_Disturbance] = []
        """A heap."""
        self.start()

    def run(self) -> None:
        """Send tasks until all are sent and disturbed, or `stop` is called."""
        try:
            while (self.sent < len(self._ids) or self._disturbances) and not self._stopping.is_set():
                end = min(self.sent + _BATCH, self.done + self._backlog, len(self._ids))
                if end == self.sent:
                    self._stopping.wait(_POLL_S)
                self._send_batch(range(self.sent, end))
                self.sent = end
                while self._disturbances and self._disturbances[0].after_done <= self.done:
                    self._disturb(heapq.heappop(self._disturbances))
        except BaseException as exc:  # raised again in the main thread
            self._error = exc

    def _send_batch(self, numbers: range) -> None:
        if self._bundles is not None:
            self._bundles.fill(numbers, self._send, self._plan.task_s)
            return

        with self._app.batch():
            for number in numbers:
                self._send(number)
                self._plan_disturbances(number)

    def _send(self, number: int) -> None:
        task = self._app.tasks[self._names[number % len(self._names)]]
        args = (self._durations_s[number], self._plan.key_of(number))
        task.apply_async(args, task_id=self._ids[number], reply_to=self._reply_to)

    def _plan_disturbances(self, number: int) -> None:
        """Choose moments from now until about the task's end, which is when `number` tasks are done."""
        if self._plan.workload != "durable":
            return
        earliest = min(self.done, number)
        if self._rng.random() < _SENT_TWICE_SHARE:
            heapq.heappush(self._disturbances, _Disturbance(self._rng.randint(earliest, number), number, "send"))
        if self._rng.random() < _CANCELLED_SHARE:
            heapq.heappush(self._disturbances, _Disturbance(self._rng.randint(earliest, number), number, "revoke"))

    def _disturb(self, disturbance: _Disturbance) -> None:
        task_id = self._ids[disturbance.number]
        if disturbance.action == "send":
            self._send_again(disturbance.number)
        else:
            self.cancelled.add(task_id)
            self._app.control.revoke(task_id)

    def _send_again(self, number: int) -> None:
        """Send a task a second time. The client may refuse that for a task that has been cancelled."""
        task_id = self._ids[number]
        try:
            self._send(number)
        except TaskRevokedError:
            if task_id not in self.cancelled:
                raise
        else:
            self.sent_twice.add(task_id)

    def finished(self) -> bool:
        """Return whether all tasks are sent and disturbed. Raises ChaosError if sending failed."""
        has_ended = not self.is_alive()
        if self._error is not None:
            raise ChaosError(f"sending failed: {self._error}") from self._error
        return has_ended

    def stop(self) -> None:
        """Stop before the next batch. Idempotent."""
        self._stopping.set()
        self.join(30.0)


def as_json(outcome: ChaosOutcome, plan: ChaosPlan) -> str:
    """Return the report, the seed and the folder as one JSON object. The time of a recovery that never came is null."""
    report = outcome.report
    fields = {"passed": report.passed, **msgspec.structs.asdict(report), "seed": plan.seed, "folder": outcome.folder}
    return msgspec.json.format(msgspec.json.encode(fields), indent=2).decode()
