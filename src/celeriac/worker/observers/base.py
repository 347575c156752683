"""The interface of a node's observers, and the list of them that the event loop calls.

An observer is told what happens to the node and its tasks, and turns that into log lines, events, metrics or the
history. The successes of plain jobs are reported in batches. Observers are told nothing about the notes of bundles
(`NOTE_TASK`), which the user has not called.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import ParamSpec, TypeVar

from celeriac._core.engine.effects import FinalState, InterruptJob, SettleItem
from celeriac._core.engine.events import Arrival, StopRequested
from celeriac._core.engine.settle import SUPERSEDED_FINAL
from celeriac._core.engine.state import InFlightJob
from celeriac._core.model.marks.bundles import NOTE_TASK
from celeriac._core.model.marks.durable import COPY_BYTES
from celeriac._core.model.message import Delivery, Head, Requeue
from celeriac._core.model.runs.run import DiscardReason
from celeriac._core.model.states import FAILURE, REJECTED, RETRY, REVOKED, SKIPPED, SUCCESS
from celeriac._core.pools.pool import ChildExit
from celeriac._core.runtime.recent import RecentDict
from celeriac._core.runtime.throttle import LogThrottle
from celeriac._core.wire.ipc import DoneFrame, FromChild
from celeriac.worker.node.context import NodeContext

log = logging.getLogger("celeriac.worker")

_Arguments = ParamSpec("_Arguments")
_First = TypeVar("_First")
_Second = TypeVar("_Second")

UNREGISTERED = "unregistered"
"""The name under which all unknown tasks are counted, so that messages cannot add rows or series."""
_ERROR_LOG_S = 60.0
_SET_ASIDE_MAX = 65_536
"""The number of returned messages that are remembered. Beyond it, some are reported as received twice."""


class NodeObserver:
    """Something that is told what a node does. Override the methods that you need, and list it in `node/build.py`.

    Every method is called on the node's thread, and an error that it raises is only logged. It must not block or change
    its arguments: leave I/O and user code to a thread of the observer. Outcomes are reported before they are committed,
    so a task whose worker is killed in between is reported again by the next worker.

    A task's outcome is reported by either `on_finished` or `on_ended`. The outcome of a run that has lost its lease
    is not reported.
    """

    watches_tasks = True
    """Whether the methods from `on_received` on are called. It is read in each iteration of the event loop."""
    needs_summary = True
    """Whether children must fill in `DoneFrame.summary`, which costs a ``repr`` of each result."""
    reads_frames = False
    """Whether `on_frames`, `on_successes`, `on_discarded` and `on_killed` are called. Far cheaper than `watches_tasks`."""

    def shows_arguments(self) -> bool:
        """Return whether it reads the texts of the arguments in a `Head`, which the node may have to make first."""
        return True

    # The life of the node.

    def on_node_start(self) -> None:
        """The node is about to start its children and take its first task."""

    def on_node_stopping(self, signal_name: str, request: StopRequested, is_cold: bool) -> None:
        """A shutdown has begun, or another signal has made it cold. Tasks may still finish."""

    def on_node_stop(self) -> None:
        """The node has committed its last outcome. This may wait for a second."""

    def close(self) -> None:
        """Release resources, also if the node never started. The stores are still open. This may wait a few seconds."""

    # The life of a task.

    def on_received(self, delivery: Delivery, head: Head | None) -> None:
        """A message has arrived, other than one that this node gave back unstarted. `head` is None if it is malformed."""

    def before_dispatch(self) -> None:
        """The messages that have arrived together are all reported, and none of them has started yet."""

    def on_started(self, job: InFlightJob, pid: int | None, at: float) -> None:
        """A job started at the monotonic time `at`, in the process `pid`, which is None if it has exited.

        Children do not report starts, so this may come as late as just before `on_finished`.
        """

    def on_interrupting(self, job: InFlightJob, interrupt: InterruptJob) -> None:
        """A job is about to be interrupted, for a time limit, a revocation, a lost lease or a shutdown."""

    def on_interrupted(self, job: InFlightJob, done: DoneFrame) -> None:
        """A run has returned because it was interrupted. `on_ended` follows with the task's state."""

    def on_finished(self, job: InFlightJob, done: DoneFrame) -> None:
        """A run has returned, raised, or asked for a retry. `done` has its state, its run time and its verdict."""

    def on_frames(self, frames: Sequence[FromChild], in_flight: Mapping[int, InFlightJob]) -> None:
        """A child has sent these frames, among them its outcomes. `in_flight` has its jobs by number."""

    def on_successes(self, task: str, frames: Sequence[DoneFrame], in_flight: Mapping[int, InFlightJob]) -> None:
        """Plain jobs of one task have succeeded. Their frames are left out of `on_frames`."""

    def on_ended(self, head: Head, delivery: Delivery | None, final: FinalState) -> None:
        """The node has decided a task's final state, as for a revoked task or one whose process died.

        `delivery` is None if the message was acknowledged early.
        """

    def on_discarded(self, task: str, reason: DiscardReason) -> None:
        """A call has ended without running. `task` is a registered name or `UNREGISTERED`."""

    def on_settled(self, item: SettleItem, delivery: Delivery | None) -> None:
        """A message is about to be acknowledged, requeued or made a dead letter, as `item.verdict` says."""

    def on_killed(self, job: InFlightJob, pid: int, at: float | None, log: bytes) -> None:
        """A run has ended with its process or was left behind, with its start and `LogTail.data`. Its state follows."""

    def on_over_memory(self, job: InFlightJob, growth_bytes: int) -> None:
        """The run that `on_killed` has just reported had added this much memory, which is over its limit."""

    def flush(self) -> None:
        """An iteration of the event loop is over. Pass on what was collected during it."""


def _follows_runs(observer: NodeObserver) -> bool:
    """Return whether an observer does anything at the start or the end of a run."""
    kind = type(observer)
    return kind.on_started is not NodeObserver.on_started or kind.on_finished is not NodeObserver.on_finished


def _is_note(job: InFlightJob | None) -> bool:
    return job is not None and job.head.task == NOTE_TASK


def _has_nothing_to_report(job: InFlightJob, done: DoneFrame) -> bool:
    has_no_outcome = job.message_state == "lost" or job.phase == "confirming" or done.state == SKIPPED
    return has_no_outcome or job.head.task == NOTE_TASK


class Observers:
    """The observers of one node. It translates what the event loop sees into their calls.

    The loop calls most methods about tasks only while `watching` is not empty, so unobserved tasks cost nothing.
    """

    def __init__(self, context: NodeContext, observers: Sequence[NodeObserver]) -> None:
        self._context = context
        self.all = tuple(observers)
        self.watching: list[NodeObserver] = []
        """The observers that watch tasks. The loop keeps this current with `set_watching`."""
        self.reading = [observer for observer in observers if observer.reads_frames]
        """The observers that get the children's frames in batches, which is cheaper than watching each task."""
        self.needs_summary = False
        self._error_logs = LogThrottle(1, _ERROR_LOG_S)
        self._started: set[int] = set()
        """The running jobs whose start has been reported."""
        self._set_aside = RecentDict[str, None](_SET_ASIDE_MAX)
        """The ids of the messages that were given back unstarted, and will be delivered again."""

    def set_watching(self, watching: list[NodeObserver]) -> None:
        """Change which observers are told about tasks."""
        self.watching = watching
        self.needs_summary = any(observer.needs_summary for observer in watching)
        self._started.clear()  # a new observer must learn of these starts too

    def shows_arguments(self) -> bool:
        """Return whether an observer reads the texts of the arguments of the tasks that arrive now."""
        return any(observer.shows_arguments() for observer in self.watching)

    def tell(
        self, methods: Sequence[Callable[_Arguments, None]], *args: _Arguments.args, **kwargs: _Arguments.kwargs
    ) -> None:
        """Call methods of observers. An error is only logged, because it would end the node before its commit."""
        for method in methods:
            try:
                method(*args, **kwargs)
            except Exception as error:  # noqa: BLE001 - it is logged
                self._log_error(method, error)

    def _tell_rows(self, method: Callable[[_First, _Second], None], rows: Sequence[tuple[_First, _Second]]) -> None:
        """Call a method of one observer with each row of arguments. This is cheaper than a `tell` for each."""
        for first, second in rows:
            try:
                method(first, second)
            except Exception as error:  # noqa: BLE001 - it is logged
                self._log_error(method, error)

    def _log_error(self, method: Callable[..., None], error: Exception) -> None:
        if self._error_logs.allow(self._context.clock.monotonic()):
            log.error("%s failed", method.__qualname__, exc_info=error, extra={"action": "observer_failed"})

    def _report_start(self, job: InFlightJob, pid: int | None, at: float) -> None:
        self.tell([observer.on_started for observer in self.watching], job, pid, at)

    def _report_end(self, head: Head, delivery: Delivery | None, final: FinalState) -> None:
        if head.task != NOTE_TASK:
            self.tell([observer.on_ended for observer in self.watching], head, delivery, final)

    def received(self, arrivals: Sequence[Arrival]) -> None:
        """Report the deliveries of a claim."""
        rows: list[tuple[Delivery, Head | None]] = []
        for arrival in arrivals:
            head = arrival.head
            properties = arrival.delivery.message.properties
            if head is not None and head.id in self._set_aside:
                del self._set_aside[head.id]
                continue

            # A continuation is a message that resumes a durable task after a wait. It is not reported as received,
            # because one that is no longer needed may arrive after the task has ended.
            is_continuation = properties and COPY_BYTES in properties
            if not is_continuation and arrival.delivery.message.task != NOTE_TASK:
                rows.append((arrival.delivery, head))

        for observer in self.watching:
            if type(observer).on_received is not NodeObserver.on_received:
                self._tell_rows(observer.on_received, rows)
        self.tell([observer.before_dispatch for observer in self.watching])

    def started(self, seen: Sequence[tuple[int, int, float]]) -> None:
        """Report jobs that were seen running, given as (child, job number, monotonic time)."""
        for child, seq, at in seen:
            job = self._job(child, seq)
            if job is None or job.is_failure_path:
                continue
            if seq not in self._started:
                self._started.add(seq)
                self._report_start(job, self._context.pool.pid_of(child), at)

    def interrupting(self, interrupt: InterruptJob) -> None:
        """Report an interrupt that is about to be sent, unless the job now belongs to another node."""
        job = self._job(interrupt.child, interrupt.seq)
        if job is not None and job.message_state != "lost":
            self.tell([observer.on_interrupting for observer in self.watching], job, interrupt)

    def finished(self, child: int, job: InFlightJob, done: DoneFrame) -> None:
        """Report what a child has sent for a job.

        Nothing is reported if the job has no outcome that counts: its lease is lost, it was never sent to the child
        (``confirming``), or the child has found that it needs no run here (SKIPPED).

        A failure path, and a debounced call that a later one has superseded, did not run the body, and are reported by
        `on_ended`. A real run is reported by `on_finished`, or by `on_interrupted` if the node has interrupted it and
        decides its state. Its start is reported first, if that has not been done.
        """
        was_reported = job.seq in self._started
        self._started.discard(job.seq)

        if _has_nothing_to_report(job, done):
            return

        # A failure path succeeds if it finds that an atomic task had committed. That is reported as a real run.
        if job.is_failure_path and done.state != SUCCESS:
            # The child ran only the failure path. If it could not, the message is delivered again.
            if job.final is not None and type(done.verdict) is not Requeue:
                self._report_end(job.head, job.arrival.delivery, job.final)
            return
        discard_reason = None if done.summary is None else done.summary.discard_reason
        if discard_reason == "superseded":
            self._report_end(job.head, job.arrival.delivery, SUPERSEDED_FINAL)
            return
        if discard_reason == "duplicate" and done.state == REJECTED:  # its id belongs to a durable task's first call
            return
        if done.state == REVOKED and job.task.is_durable:  # a failure path follows, and is reported instead
            return

        if not was_reported:
            pid = self._context.pool.pid_of(child)
            at = self._context.clock.monotonic() - done.runtime_s
            self._report_start(job, pid, at)

        is_interrupted = job.interrupted and job.final is not None and done.state in (FAILURE, RETRY)
        if is_interrupted:
            self.tell([observer.on_interrupted for observer in self.watching], job, done)
        else:
            self.tell([observer.on_finished for observer in self.watching], job, done)

    def succeeded(self, child: int, frames: Sequence[DoneFrame], in_flight: Mapping[int, InFlightJob]) -> None:
        """Do what `finished` does, for successes of plain jobs."""
        pid = self._context.pool.pid_of(child)
        now = self._context.clock.monotonic()
        runs = [(job, done) for done in frames if (job := in_flight[done.seq]).message_state != "lost"]

        for observer in filter(_follows_runs, self.watching):
            for job, done in runs:
                try:
                    if job.seq not in self._started:
                        observer.on_started(job, pid, now - done.runtime_s)
                except Exception as error:  # noqa: BLE001 - it is logged
                    self._log_error(observer.on_started, error)
                try:
                    observer.on_finished(job, done)
                except Exception as error:  # noqa: BLE001 - it is logged
                    self._log_error(observer.on_finished, error)

        if self._started:
            self._started.difference_update([done.seq for done in frames])

    def read(self, frames: Sequence[FromChild], in_flight: Mapping[int, InFlightJob]) -> None:
        """Pass the frames of a child, other than the successes of plain jobs, to the observers that read frames."""
        reported = [frame for frame in frames if not (type(frame) is DoneFrame and _is_note(in_flight.get(frame.seq)))]
        self.tell([observer.on_frames for observer in self.reading], reported, in_flight)

    def maybe_discarded(self, job: InFlightJob, done: DoneFrame) -> None:
        """Report a job if it has ended without running."""
        if job.message_state == "lost" or type(done.verdict) is Requeue:
            return
        if job.final_state is not None and done.state != SUCCESS:
            self.decided(job.head.task, job.final_state)
        elif done.summary is not None:
            self._discarded(job.head.task, done.summary.discard_reason)

    def decided(self, task: str, final: FinalState) -> None:
        """Call `on_discarded` for a final state that the node has decided, if the call ends without having run."""
        policy = self._context.state.tasks.get(task)
        is_reported_by_child = final.state == REVOKED and policy is not None and policy.is_durable
        if is_reported_by_child:
            # A revoked durable task may have run before. Only its journal shows that, so the child, which reads the
            # journal, has reported whether the call is discarded.
            return
        self._discarded(task, final.discard_reason)

    def _discarded(self, task: str, reason: DiscardReason | None) -> None:
        if reason is not None and task != NOTE_TASK:
            name = task if task in self._context.tasks else UNREGISTERED
            self.tell([observer.on_discarded for observer in (*self.watching, *self.reading)], name, reason)

    def returned(self, seqs: Collection[int]) -> None:
        """Forget jobs that a child has given back."""
        self._started.difference_update(seqs)

    def settled(self, items: Sequence[SettleItem]) -> None:
        """Report settlements that are about to be committed, while the node still holds their deliveries."""
        deliveries = self._context.claimed_deliveries
        items = [item for item in items if item.head is None or item.head.task != NOTE_TASK]
        rows = [(item, None if item.receipt is None else deliveries.get(item.receipt)) for item in items]
        for item, delivery in rows:
            if delivery is not None:
                is_given_back = item.is_move or (type(item.verdict) is Requeue and not item.verdict.crashed)
                if is_given_back:
                    self._set_aside[delivery.message.id] = None

            if item.ended is not None and item.head is not None:
                self._report_end(item.head, delivery, item.ended)

        for observer in self.watching:
            if type(observer).on_settled is not NodeObserver.on_settled:
                self._tell_rows(observer.on_settled, rows)

    def child_lost(self, gone: ChildExit, finished: Collection[int]) -> None:
        """Report the jobs that a child was running when it exited.

        A child sends an outcome before it clears the job's entry in shared memory, so `gone.running` may have jobs that
        have ended. `finished` has their numbers, and they are left out.
        """
        known = self._context.state.children.get(gone.child)
        in_flight = {} if known is None else known.in_flight
        jobs = [in_flight[seq] for seq in gone.running if seq in in_flight and seq not in finished]

        for job in jobs:
            if job.is_failure_path or job.message_state == "lost" or _is_note(job):
                continue

            self._context.runs.add_unsuccessful(job, None)
            at = gone.started_at.get(job.seq)
            if at is not None and job.seq not in self._started:
                self._report_start(job, gone.pid, at)

            log_tail = gone.logs.get(job.seq, b"")
            observers = (*self.watching, *self.reading)
            self.tell([observer.on_killed for observer in observers], job, gone.pid, at, log_tail)
            if job.seq in gone.excess_bytes:
                self.tell([observer.on_over_memory for observer in observers], job, gone.excess_bytes[job.seq])

        self._started.difference_update(in_flight)

    def left_behind(self, child: int, seq: int) -> None:
        """Report a stuck run like one that was killed, because its late outcome does not count."""
        job = self._job(child, seq)
        pid = self._context.pool.pid_of(child)
        self._started.discard(seq)
        if job is None or pid is None:
            return

        self._context.runs.add_unsuccessful(job, None)
        inspected = self._context.pool.inspected.get(child)
        logs = {} if inspected is None else inspected.logs(frozenset({seq}))
        observers = (*self.watching, *self.reading)
        self.tell([observer.on_killed for observer in observers], job, pid, job.started_at, logs.get(seq, b""))

    def _job(self, child: int, seq: int) -> InFlightJob | None:
        """Return a job of a child, unless it has left or is not reported."""
        known = self._context.state.children.get(child)
        job = None if known is None else known.in_flight.get(seq)
        return None if _is_note(job) else job
