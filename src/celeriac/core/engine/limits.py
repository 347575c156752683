"""Rate limits and concurrency limits.

A limited job waits in `EngineState.limited` and takes no part of the prefetch, so other tasks pass it. It is dispatched
only to an idle slot, which makes the limit hold at the start of the task. `celeriac.core.engine.admission` decides which
jobs are held.

A job under a cluster-wide limit also needs a permit from the state store (`RequestPermits`).
"""

from __future__ import annotations

from collections import Counter
from math import inf

from msgspec.structs import replace

from celeriac.core.engine.admission import HOLD_MAX_S, admit, keep_ticket, update_lanes
from celeriac.core.engine.dispatch import dispatch_to_idle
from celeriac.core.engine.effects import ReleasePermits, RequestPermits
from celeriac.core.engine.events import Now, PermitsAnswered, RateLimitChanged
from celeriac.core.engine.limiter import Limiter
from celeriac.core.engine.pool_size import start_dormant_pool
from celeriac.core.engine.settle import hand_back
from celeriac.core.engine.state import ALONE_WAIT_S, EPSILON_S, EngineState, InFlightJob, PoolState, StepOutput
from celeriac.core.limits import RESERVE_AHEAD_S
from celeriac.model.policy import TaskLimits

_REFUSED_HOLD_MAX_S = 30.0
"""How long a job is held while the state store refuses its permit. No other node could start it either."""
_CATCH_UP_S = 0.05
"""A start that is at most this late does not postpone the next one. Otherwise timer latency would lower the rate."""
_PERMIT_VALID_S = 0.25
"""A permit that finds no slot within this time is given up."""
_PERMITS_AHEAD_S = 0.1
"""Under a global rate limit, a node requests the starts of this much time at once."""
_RARE_S = 2.0
"""Global starts that are this far apart are requested only when they are due and a slot is kept for them. One that is
reserved ahead may find no slot, which costs all nodes a whole interval."""
_ANSWER_WAIT_S = 0.1
"""How long slots are kept free for an answer of the state store."""
_POLL_MIN_S = 0.02
_POLL_MAX_S = 1.0
"""Bounds on the pause between requests for a permit while other nodes hold all of them."""
_OBSERVED_WEIGHT = 0.2


def apply_limits(state: EngineState, now: Now, out: StepOutput) -> None:
    """Release the permits of finished jobs, start the limited jobs that are due, and request permits for others."""
    state.limits.wake_at = inf
    for pool in state.pools.values():
        pool.limited_ready = 0
        pool.is_reserved = False
    without_permit, unused_permits = _advance_line(state, now, out)
    if state.limits.permits:
        _release_finished(state, out)
    kept_slots: Counter[PoolState] = Counter()
    for limiter, jobs in without_permit.items():
        pool = state.pool_of(jobs[0].task)
        wanted = _permits_wanted(limiter, len(jobs), unused_permits[limiter])
        kept_slots[pool] += _request_permits(state, limiter, pool, wanted, kept_slots[pool], now, out)
    for pool, count in kept_slots.items():
        pool.limited_ready += count
        pool.is_reserved = count > 0 and len(pool.backlog) > _idle_slots(pool) - count
    if state.limits.has_lanes:
        update_lanes(state, now, out)
    state.limits.is_active = bool(state.limited or state.limits.permits or state.limits.skipped)


def _advance_line(
    state: EngineState, now: Now, out: StepOutput
) -> tuple[dict[Limiter, list[InFlightJob]], Counter[Limiter]]:
    """Start the limited jobs that are due, and hand back those that cannot stay.

    Returns:
        By limiter, the remaining jobs that need a permit, and the number of those that have one.
    """
    kept: list[InFlightJob] = []
    without_permit: dict[Limiter, list[InFlightJob]] = {}
    unused_permits: Counter[Limiter] = Counter()
    overdue: set[Limiter] = set()
    for job in state.limited:
        limiter = job.limiter
        assert limiter is not None, "a limited job must have a limiter"
        if _hand_back_if_due(state, job, limiter, overdue, now, out):
            continue
        if job.permit_at is not None and now.monotonic >= job.permit_at + _PERMIT_VALID_S:
            job.permit_at = None
            limiter.is_contended = False
            _release_permit(state, job.seq, out)
        if job.permit_at is None and limiter.limits.needs_store:
            without_permit.setdefault(limiter, []).append(job)
        elif _try_start(state, job, limiter, now, out):
            continue
        elif job.permit_at is not None:
            unused_permits[limiter] += 1
            state.limits.wake_at = min(state.limits.wake_at, job.permit_at + _PERMIT_VALID_S)
        kept.append(job)
    if len(kept) < len(state.limited):
        state.limited.clear()
        state.limited.extend(kept)
    return without_permit, unused_permits


def _hand_back_if_due(
    state: EngineState, job: InFlightJob, limiter: Limiter, overdue: set[Limiter], now: Now, out: StepOutput
) -> bool:
    """Hand a job back if it has expired or waited too long, or the node is stopping. Return whether it was.

    `overdue` collects the limiters whose later jobs must go back too.
    """
    t = now.monotonic
    expires_at = job.head.expires_at
    # An expired message is recorded as such on its next delivery, and so does not use a turn.
    is_expired = expires_at is not None and expires_at <= now.wall and not job.task.is_durable
    is_overdue = limiter in overdue or (job.release_at <= t and not _holds_longer(state, job, limiter, t))
    if not (state.stopping or is_expired or is_overdue):
        return False
    if not state.limits.has_lanes:
        keep_ticket(limiter, job, t)
    elif is_overdue and not limiter.limits.needs_store:
        overdue.add(limiter)  # a later job that stayed would overtake this one
    hand_back(out, job)
    return True


def _holds_longer(state: EngineState, job: InFlightJob, limiter: Limiter, t: float) -> bool:
    """Extend the hold of an overdue job that waits for a permit, because it would come straight back from its lane."""
    if not (state.limits.has_lanes and limiter.is_contended and t < job.held_at + _REFUSED_HOLD_MAX_S):
        return False
    job.release_at = t + HOLD_MAX_S
    return True


def _try_start(state: EngineState, job: InFlightJob, limiter: Limiter, now: Now, out: StepOutput) -> bool:
    """Dispatch a job if its limit allows that now and a slot is idle."""
    t = now.monotonic
    at = limiter.next_at if job.permit_at is None else max(limiter.next_at, job.permit_at)
    if at > t + EPSILON_S:
        state.limits.wake_at = min(state.limits.wake_at, at)
        return False
    pool = state.pool_of(job.task)
    if state.is_suspect(job, pool):
        job.release_at = t + ALONE_WAIT_S
        pool.suspects.append(job)
    else:
        idle = [host for host in pool.hosts if host.up and not host.leaving and len(host.in_flight) < host.slots]
        if not idle:
            _await_slot(state, pool, count=1, now=now, out=out)
            return False
        dispatch_to_idle(state, min(idle, key=lambda host: len(host.in_flight)), job, now, out)
    limiter.observed_s += (t - max(limiter.started_at, job.held_at) - limiter.observed_s) * _OBSERVED_WEIGHT
    due_at = max(at, job.held_at)
    limiter.started_at = due_at if 0 <= t - due_at <= _CATCH_UP_S else t
    limiter.front += 1
    return True


def _await_slot(state: EngineState, pool: PoolState, count: int, now: Now, out: StepOutput) -> None:
    pool.limited_ready += count
    if pool.dormant:
        start_dormant_pool(state, pool, now, out)


def _idle_slots(pool: PoolState) -> int:
    return sum(max(0, host.slots - len(host.in_flight)) for host in pool.hosts if host.up and not host.leaving)


def _permits_wanted(limiter: Limiter, waiting: int, unused: int) -> int:
    """Return how many permits to request for `waiting` jobs, while `unused` jobs have a permit and have not started."""
    limits = limiter.limits
    if not limits.interval_s:
        return min(waiting, limits.concurrency_max - unused)
    ahead = int(_PERMITS_AHEAD_S / limits.interval_s) if limits.is_global and not limits.concurrency_max else 0
    return min(waiting, max(1, ahead) - unused)


def _is_rare(limits: TaskLimits) -> bool:
    return limits.is_global and limits.interval_s >= _RARE_S


def _request_permits(
    state: EngineState, limiter: Limiter, pool: PoolState, wanted: int, taken: int, now: Now, out: StepOutput
) -> int:
    """Request permits if that is due. Return how many idle slots to keep for the answer; `taken` are already kept."""
    t = now.monotonic
    limits = limiter.limits
    at = limiter.closed_until
    if limiter.asked or wanted <= 0:
        pass
    elif at > t + EPSILON_S:
        state.limits.wake_at = min(state.limits.wake_at, at)
    else:
        idle = _idle_slots(pool) - taken
        if limiter.is_contended and not _is_rare(limits):
            limiter.asked = min(wanted, max(1, idle)) if limits.concurrency_max else wanted
        elif idle > 0:
            limiter.asked = min(wanted, idle)
            limiter.keeps_slots_until = t + _ANSWER_WAIT_S
        else:
            limiter.is_contended = False
            _await_slot(state, pool, wanted, now, out)
            return 0
        interval_s = limits.interval_s if limits.is_global else 0.0
        out.effects.append(RequestPermits(limiter.name, limiter.asked, interval_s, limits.concurrency_max))
    if t >= limiter.keeps_slots_until:
        return 0
    state.limits.wake_at = min(state.limits.wake_at, limiter.keeps_slots_until)
    return limiter.asked


def on_permits(state: EngineState, event: PermitsAnswered, now: Now, out: StepOutput) -> None:
    """Give the granted permits to the first jobs in line, and decide when to ask again."""
    t = now.monotonic
    limiter = state.limits.limiters[event.name]
    starts = [max(t, t + at - now.wall) for at in event.starts]
    is_short = len(starts) < limiter.asked
    limiter.asked = 0
    limiter.keeps_slots_until = -inf
    limiter.is_contended = is_short or starts[-1] > t
    limiter.refused_since = inf if starts else min(limiter.refused_since, t)
    if is_short:
        poll_s = min(_POLL_MAX_S, max(_POLL_MIN_S, (t - limiter.refused_since) / 4))
        limiter.ask_at = t + (poll_s if event.retry_at is None else max(_POLL_MIN_S, event.retry_at - now.wall))
        if event.retry_at is not None and _is_rare(limiter.limits):
            due_at = event.retry_at + RESERVE_AHEAD_S / 2  # `reserve_starts` names a time that is this much early
            limiter.ask_at = t + max(_POLL_MIN_S, due_at - now.wall)
    jobs = [job for job in state.limited if job.limiter is limiter and job.permit_at is None]
    for job, at in zip(jobs, starts, strict=False):
        job.permit_at = at
        job.release_at = max(job.release_at, at + _PERMIT_VALID_S)
        if limiter.limits.concurrency_max:
            state.limits.permits[job.seq] = limiter
    if limiter.limits.concurrency_max and len(starts) > len(jobs):
        out.effects.append(ReleasePermits(limiter.name, len(starts) - len(jobs)))


def _release_finished(state: EngineState, out: StepOutput) -> None:
    """Release the permits of the jobs that have left the node, in whatever way."""
    gone = set(state.limits.permits)
    for child in state.children.values():
        gone = gone.difference(child.in_flight)
    if gone:
        gone.difference_update(job.seq for job in (*state.backlog, *state.confirming.values()))
    for seq in gone:
        _release_permit(state, seq, out)


def _release_permit(state: EngineState, seq: int, out: StepOutput) -> None:
    limiter = state.limits.permits.pop(seq, None)
    if limiter is not None:
        limiter.ask_at = -inf
        out.effects.append(ReleasePermits(limiter.name, 1))


def on_rate_limit(state: EngineState, event: RateLimitChanged, now: Now, out: StepOutput) -> None:
    """Change the rate limit of a task, also for its jobs that are waiting."""
    known = state.tasks.get(event.task)
    if known is None:
        return
    limits = replace(known.limits or TaskLimits(), interval_s=event.interval_s)
    policy = replace(known, limits=None if limits == TaskLimits() else limits)
    state.tasks = {**state.tasks, event.task: policy}
    for limiter in state.limits.limiters.values():
        if limiter.task == event.task:
            limiter.limits = limits
            limiter.ask_at = -inf
            limiter.observed_s = 0.0
            limiter.refused_since = inf
            if limiter.lanes:
                state.limits.changed.add(limiter)
    backlog = state.pool_of(policy).backlog
    waiting = [job for job in backlog if job.task.name == event.task and not job.is_failure_path]
    if policy.limits is not None and waiting:
        for job in waiting:
            backlog.remove(job)
            job.task = policy
        admit(state, waiting, now, out)
