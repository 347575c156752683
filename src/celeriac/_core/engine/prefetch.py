"""The decision of how many jobs each child holds ahead of time, and the recall of jobs that wait for too long.

A child that got its next job only after finishing the previous one would be idle during every request to the broker.
The node therefore *prefetches*: it queues further jobs (claimed messages) in a child whose slots are all busy. A slot
is the capacity for one running job. Prefetching too much is harmful as well, because a job that is queued behind a long
one waits while other children or workers may be idle.

The number of jobs that a child may hold, running and queued together, is its *depth*. This module sets the depth.
`celeriac._core.engine.dispatch` fills the children up to it, and `celeriac._core.engine.demand` requests the messages
for that.

By default, the depth adapts to the speed of the jobs. A new child gets one job for each slot. After every pass in which
a child has finished jobs, `handle_events` calls `update_prefetch`. It updates the child's average time per job, and
sets the depth to the number of jobs that the child finishes in `EnginePolicy.reserve_s`, which is about a tenth of a
second. For example, a child with one slot holds 100 jobs that take 1 ms each, but only one job that takes a second. The
depth at most doubles in one update. It never exceeds `EnginePolicy.depth_max`, unless the child has more slots than
that.

A tenth of a second of work may not be enough if the broker is far away. A *refill* is the time that it takes to commit
an outcome and receive the next message. If a refill is slow, the depth also covers the jobs that the child starts
during two refills. These extra jobs are the child's *lead*. A child gets no lead if its jobs are much longer than a
refill, or if its usual depth is large enough anyway.

The average can be wrong, as when a slow task follows many fast ones. `handle_events` therefore calls `check_overruns`
on a timer. A child *overruns* if it has finished no job for `EnginePolicy.overrun_s`. The engine then *recalls* the
queued jobs, which means that it asks the child to return them. It does the same if a job has been queued for twice
`reserve_s`. Both times are longer for a child with a lead. A returned job goes to another child or, if none has room in
time, back to the broker.

If the user has set `worker_prefetch_multiplier`, the depth is fixed at that many jobs for each slot. Jobs are still
recalled from a child that overruns, but they then wait in the node instead of returning to the broker.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from math import ceil, inf

from celeriac._core.engine.dispatch import queued_jobs, recall
from celeriac._core.engine.events import Now, PrefetchChanged, RunReport
from celeriac._core.engine.state import EPSILON_S, ChildState, EngineOutput, EngineState, InFlightJob
from celeriac._core.model.message import Message

NOMINAL_MULTIPLIER = 4
"""What user code sees of an adaptive prefetch: Celery's default, because programs calculate with the value."""
_SLOWER = 0.5
"""The weight of the newest measurement in the average if jobs have become slower."""
_FASTER = 0.25
"""The weight if they have become faster. A slowdown counts more, because it delays the queued jobs."""
_WAIT_FACTOR_MAX = 2.0
"""A job that is queued in a child for this multiple of `reserve_s` shows that the estimate was wrong."""
_BYTES_PER_S = 20_000_000
"""The speed that is assumed for arguments and results, so that a slow broker does not fill the node with large ones."""
_NEAR_S = 0.005
"""A broker that refills a slot within this time needs no lead."""
_REFILLS_AHEAD = 2
"""A job that ends during one request to the broker is replaced only by the next request."""
_LONG_JOB_REFILLS = 20
"""A job that runs for this many refills loses little by waiting for one, and another worker may be free much sooner."""


def first_depth(state: EngineState, child: ChildState) -> int:
    """Return the prefetch depth of a child that has finished no job yet. A fixed prefetch keeps this depth."""
    multiplier = state.policy.prefetch_multiplier
    if multiplier is None:
        return child.slots
    if multiplier <= 0:  # no limit
        return max(child.slots, state.policy.depth_max)
    return multiplier * child.slots


def prefetch_count(state: EngineState, extra: int | None = None) -> int:
    """Return the default pool's prefetch with `extra` messages. Without, it is the base, and 0 means no limit."""
    pool = state.default_pool
    multiplier = state.policy.prefetch_multiplier
    if multiplier is None:
        multiplier = NOMINAL_MULTIPLIER
    slots_per_child = pool.slots or pool.policy.slots
    base = pool.target * slots_per_child * multiplier
    return base if extra is None else max(1, base + extra)


def on_prefetch(state: EngineState, event: PrefetchChanged, _now: Now, _out: EngineOutput) -> None:
    """Change the number of messages that the default pool holds. Those that it has already still run."""
    state.default_pool.prefetch_extra = event.extra
    state.pinned = event.extra is not None or state.policy.prefetch_multiplier is not None


def least_time_s(job: InFlightJob, event: RunReport, follow_ups: Sequence[Message] = ()) -> float:
    """Estimate the least time that a finished job took, from its run time and the size of its payloads.

    This is used after a slow commit, during which the node could not observe when its children finished their jobs.
    """
    size = len(job.arrival.delivery.message.body) + sum(len(record.payload) for record in event.records)
    return event.runtime_s + (size + sum(len(message.body) for message in follow_ups)) / _BYTES_PER_S


def update_prefetch(state: EngineState, now: Now) -> None:
    """Update the average job time and the prefetch depth of the children that finished jobs in this pass."""
    now_s = now.monotonic
    policy = state.policy
    for child in state.progressed:
        elapsed_s = max(0.0, now_s - child.progress_at)
        if now.busy_s > policy.overrun_s:
            # If a slow commit counted as the jobs' time, the slowest brokers would get the smallest batches.
            elapsed_s = min(elapsed_s, max(elapsed_s - now.busy_s, child.done_s / min(child.slots, child.done)))

        sample_s = elapsed_s / child.done
        average_s = child.avg_s
        if average_s is None:
            average_s = sample_s
        else:
            weight = _SLOWER if sample_s > average_s else _FASTER
            average_s += (sample_s - average_s) * weight
        child.avg_s = average_s

        child.done = 0
        child.done_s = 0.0
        child.blocked = False
        child.progress_at = now_s

        if policy.prefetch_multiplier is None:
            _set_depth(state, child, average_s)
        if child.in_flight:
            child.check_at = min(child.check_at, now_s + policy.overrun_s)
        else:
            child.check_at = inf  # no job can overrun, so the node need not wake up

    state.progressed.clear()


def _set_depth(state: EngineState, child: ChildState, average_s: float) -> None:
    """Set the depth and the lead of a child that finishes a job every `average_s` seconds."""
    average_s = max(average_s, EPSILON_S)
    lead = 0
    if state.refill_s > _NEAR_S and average_s * child.slots < _LONG_JOB_REFILLS * state.refill_s:
        lead = ceil(_REFILLS_AHEAD * state.refill_s / average_s)
    reserve = state.policy.reserve_s / average_s
    if child.slots + lead <= reserve / 2:
        lead = 0  # a refill at half of the reserve comes in time, and makes larger batches
    wanted_depth = max(reserve, child.slots + lead)
    child.depth = max(child.slots, int(min(wanted_depth, child.depth * 2, state.policy.depth_max)))
    child.lead = min(lead, child.depth - child.slots)


def _allowance_s(state: EngineState, child: ChildState) -> float:
    """Return the extra seconds before jobs are recalled from a child with a lead, whose jobs are meant to wait."""
    if not child.lead:
        return 0.0
    return _WAIT_FACTOR_MAX * (_REFILLS_AHEAD * state.refill_s + (child.avg_s or 0.0))


def check_overruns(state: EngineState, now: Now, out: EngineOutput) -> None:
    """Find children whose jobs run longer than expected, and recall the jobs queued behind those."""
    now_s = now.monotonic
    overrun_s = state.policy.overrun_s
    for child in state.children.values():
        if child.check_at > now_s + EPSILON_S:
            continue

        job_count = len(child.in_flight)
        allowance_s = _allowance_s(state, child)
        if not job_count:
            child.check_at = inf
        elif now_s - child.progress_at >= overrun_s + allowance_s - EPSILON_S:
            # The child has finished no job for too long.
            child.blocked = job_count >= child.slots
            recall_queued(state, child, now_s, out)
            # A job has no time limit until it is seen to start. The node checks for starts before each Tick.
            if child.seen < min(job_count, child.slots):
                child.check_at = now_s + overrun_s
            else:
                child.check_at = inf
        else:
            # The child makes progress, but its first queued job may still have waited for too long.
            first_queued = next(islice(child.in_flight.values(), child.slots, None), None)
            wait_max_s = _WAIT_FACTOR_MAX * state.policy.reserve_s + allowance_s
            if first_queued is not None and now_s - first_queued.sent_at >= wait_max_s - EPSILON_S:
                recall_queued(state, child, now_s, out)
            child.check_at = min(child.progress_at + allowance_s, now_s) + overrun_s


def recall_queued(state: EngineState, child: ChildState, now_s: float, out: EngineOutput) -> None:
    """Recall the jobs that are queued behind a child's running jobs."""
    jobs = queued_jobs(child)
    if not jobs or child.killed:
        return
    if not state.pinned:
        requeue_at = max(now_s, child.progress_at + state.policy.hand_back_s)
        for job in jobs:
            if not job.is_failure_path and not job.acked:
                job.requeue_at = requeue_at
    recall(child, jobs, out)
