"""The types and functions that the hosts of all pools share.

A host decides when and on which thread each job starts. It does not run task code itself. For that it calls a
`Performer`, which `celeriac.worker.child.execute` provides.

This module has the parts of the exchange with the node that are the same in every host: reading the control socket,
choosing the exception for an interrupt, removing the jobs that the node recalls, and encoding an outcome. It also has
the limits after which a child is replaced.
"""

from __future__ import annotations

import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.errors import SoftTimeLimitExceeded, WorkerTerminate
from celeriac._core.model.message import Bury
from celeriac._core.model.runs.run import JobResult
from celeriac._core.model.runs.task_exit import TerminateExit, TimeLimitExit
from celeriac._core.system.processes import resident_bytes
from celeriac._core.system.signals import Signals
from celeriac._core.wire.ipc import (
    DoneFrame,
    FrameReader,
    InterruptFrame,
    JobFrame,
    OverMemoryFrame,
    RecallFrame,
    ToChild,
    pack,
)

_CATCH_UP_POLL_S = 0.001
SOFT_SIGNAL = Signals.SIGUSR1
"""The signal that makes a child check whether its current job has a soft interrupt pending."""

Performer = Callable[[JobFrame], JobResult]
"""Runs one job. Raises only exceptions that must end the process."""

SeriesPerformer = Callable[[JobFrame], JobResult | float]
"""A `Performer` for plain jobs of one task. For a success with nothing else to report, it may return just the run time."""


class ChildLimits(Struct, frozen=True, gc=False):
    """The number of jobs and the amount of memory after which a child exits and is replaced.

    They come from `worker_max_tasks_per_child` and `worker_max_memory_per_child`, and the host checks them when a job
    has finished. None means unlimited.
    """

    tasks_max: int | None = None
    memory_max_kib: int | None = None

    def unchecked_jobs(self, finished_jobs: int, jobs_max: int) -> int:
        """Return how many of `jobs_max` more jobs may run without a call of `is_reached`."""
        if self.memory_max_kib is not None:
            return 0
        if self.tasks_max is None:
            return jobs_max
        return min(jobs_max, self.tasks_max - finished_jobs - 1)

    def is_reached(self, seq: int, finished_jobs: int, report: Callable[[OverMemoryFrame], object]) -> bool:
        """Return whether this process has run too many jobs or uses too much memory. The latter is sent to `report`."""
        if self.tasks_max is not None and finished_jobs >= self.tasks_max:
            return True
        if self.memory_max_kib is None:
            return False
        resident_kib = resident_bytes() // 1024
        if resident_kib <= self.memory_max_kib:
            return False
        report(OverMemoryFrame(resident_kib, finished_jobs, seq))
        return True


class Sockets(NamedTuple):
    """The two sockets that connect a child to its node."""

    data: socket.socket
    """Carries jobs to the child, and outcomes and other reports to the node."""
    control: socket.socket
    """Carries the node's requests that must not wait behind jobs: recalls, interrupts, resizing and the exit."""


def control_frames(
    control: socket.socket,
    jobs_reader: FrameReader,
    receive_jobs: Callable[[], bool],
    wait: Callable[[], None] = lambda: None,
) -> Iterator[ToChild]:
    """Yield the node's control frames until it disconnects.

    A recall can arrive before the jobs that it names, because they use the other socket. It is yielded only after
    those jobs have been received.

    Args:
        control: The control socket.
        jobs_reader: The reader of the data socket.
        receive_jobs: Feeds `jobs_reader` without blocking, and returns False if the node has disconnected.
        wait: Called before each read, which would otherwise block.

    Raises:
        OSError: The socket is broken or closed.
    """
    reader = FrameReader(from_child=False)
    while True:
        wait()
        data = control.recv(reader.wanted)
        if not data:
            return
        for frame in reader.feed(data):
            if isinstance(frame, RecallFrame):
                # The recalled jobs came over the other socket, and may still be unread. They are among its first
                # `after_bytes` bytes, so those are read first.
                while (before := jobs_reader.fed_bytes) < frame.after_bytes and receive_jobs():
                    if jobs_reader.fed_bytes == before:
                        # This polls, because the host already waits for the data socket, and eventlet lets only one
                        # greenlet wait for a socket.
                        time.sleep(_CATCH_UP_POLL_S)
            yield frame


def error_of(order: InterruptFrame) -> BaseException:
    """Return the exception that an interrupt frame raises."""
    if order.how == "soft":
        return SoftTimeLimitExceeded()
    if order.how == "shutdown":
        return WorkerTerminate()
    if order.how == "hard":
        return TimeLimitExit()
    if order.signum == SOFT_SIGNAL:
        return SoftTimeLimitExceeded()
    return TerminateExit(order.signum)


def remove_jobs(waiting: deque[JobFrame], seqs: frozenset[int] | None) -> list[JobFrame]:
    """Remove the jobs of these numbers (all, if None) and return them."""
    out = [job for job in waiting if seqs is None or job.seq in seqs]
    if out:
        keep = [job for job in waiting if seqs is not None and job.seq not in seqs]
        waiting.clear()
        waiting.extend(keep)
    return out


def pack_done(job: JobFrame, result: JobResult, retiring: bool, perform: Performer) -> bytes:
    """Pack the outcome of a job, or a failure if the outcome cannot be packed.

    `retiring` tells the node that the child takes no more jobs and will exit. `perform` is needed only for a failure.
    """
    try:
        return pack(
            DoneFrame(
                seq=job.seq,
                state=result.state,
                verdict=result.verdict,
                runtime_s=result.runtime_s,
                records=result.records,
                follow_ups=result.follow_ups,
                retiring=retiring,
                summary=result.summary,
                split=result.split,
                usage=result.usage,
            )
        )
    except Exception as exc:  # noqa: BLE001 - a lone surrogate in an id, an oversized frame, or no memory
        return pack_failure(job, exc, retiring, perform)


def pack_failure(job: JobFrame, error: Exception, retiring: bool, perform: Performer) -> bytes:
    """Pack a final failure for a job whose outcome cannot be packed.

    The job is performed again with a `final_state`, so that the body is skipped, and only the hooks are called and the
    failure is recorded. If that outcome cannot be packed either, the message becomes a dead letter without a result.
    """
    reason = f"its outcome cannot be sent to the node: {error}"
    failed = perform(replace(job, final_state=("FAILURE", "EncodeError", (reason,), (), False, None, None)))

    try:
        return pack(
            DoneFrame(
                seq=job.seq,
                state=failed.state,
                verdict=failed.verdict,
                runtime_s=0.0,
                records=failed.records,
                follow_ups=failed.follow_ups,
                retiring=retiring,
            )
        )
    except Exception:  # noqa: BLE001 - the same again
        return pack(DoneFrame(seq=job.seq, state="FAILURE", verdict=Bury(reason), runtime_s=0.0, retiring=retiring))
