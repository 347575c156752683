"""The number of children in a pool: the configured number plus replacements for children whose jobs wait.

In a pool with one slot per process, a job that waits for another task's result occupies the whole child, so an extra
child is started. When the job resumes, one child becomes a spare: it gets no more jobs, and exits unless it is needed
again soon.
"""

from __future__ import annotations

from celeriac.core.engine.children import kill, leave_if_empty, resize_child, spawn, start_idle_timer
from celeriac.core.engine.dispatch import dispatch_to_idle, recall, unstarted_jobs
from celeriac.core.engine.events import Now, ResizeRequested
from celeriac.core.engine.state import ALONE_MAX, LINGER_S, SPARE, ChildState, EngineState, PoolState, StepOutput


def count_missing(state: EngineState, pool: PoolState) -> int:
    """Return how many children the pool lacks, negative if it has too many. Spare and leaving ones do not count."""
    staying = 0
    waiting = 0
    for child in pool.hosts:
        if child.replace:
            staying += 1
            waiting += child.waits > 0
    coming = sum(1 for start in state.spawns if start.pool is pool and not start.alone)
    stand_ins = 0 if pool.shared else min(state.policy.extra_max, waiting)
    return pool.target + stand_ins - staying - coming


def adjust_children(state: EngineState, pool: PoolState, now: Now, out: StepOutput) -> None:
    """Add children in place of those whose jobs wait, or turn surplus children into spares."""
    if state.stopping:
        return
    # A spare does not help if its own job is waiting too, so count again after each one.
    while pool.spares and count_missing(state, pool) > 0:
        pool.hosts.append(pool.spares.pop())
    lacking = count_missing(state, pool)
    for _ in range(lacking):
        spawn(state, out, pool)
    if lacking >= 0:
        return
    lacking += _cancel_spawns(state, pool, -lacking)
    # The least busy children go first. A child with a waiting job stays.
    idle_first = sorted(
        (child for child in pool.hosts if child.replace and not child.waits), key=lambda child: len(child.in_flight)
    )
    for child in idle_first[: max(0, -lacking)]:
        pool.hosts.remove(child)
        pool.spares.append(child)
        start_idle_timer(state, child, now)
        in_flight = unstarted_jobs(child)
        if in_flight:
            recall(child, in_flight, out)


def swap_with_spare(state: EngineState, child: ChildState, now: Now) -> None:
    """Swap an idle child with a busy spare of its pool, so that concurrency does not exceed the target."""
    pool = child.pool_state
    busy = next((spare for spare in pool.spares if spare.in_flight and not spare.waits), None)
    if busy is None or child not in pool.hosts or child.leaving or not child.replace:
        return
    pool.spares.remove(busy)
    pool.hosts.remove(child)
    pool.hosts.append(busy)
    pool.spares.append(child)
    start_idle_timer(state, child, now)


def _cancel_spawns(state: EngineState, pool: PoolState, most: int) -> int:
    """Cancel up to `most` pending starts of children, and return how many were cancelled."""
    dropped = 0
    for start in [start for start in state.spawns if start.pool is pool and not start.alone][:most]:
        state.spawns.remove(start)
        dropped += 1
    return dropped


def retire_spare(state: EngineState, child: ChildState, now: Now, out: StepOutput) -> None:
    """Retire a spare or isolation child if it has been idle for long enough, else check again later."""
    child.has_idle_alarm = False
    if child not in child.pool_state.spares and not child.alone:
        return
    goes_at = max(child.progress_at, child.idle_since) + LINGER_S
    if child.in_flight or not child.up or goes_at > now.monotonic:
        child.has_idle_alarm = True
        state.alarm(goes_at if goes_at > now.monotonic else now.monotonic + LINGER_S, SPARE, child.id)
    else:
        child.replace = False
        child.leaving = True
        leave_if_empty(state, child, now, out)


def on_resize(state: EngineState, event: ResizeRequested, now: Now, out: StepOutput) -> None:
    """Grow a pool, or shrink it by retiring idle children first and the others once they are empty."""
    pool = state.default_pool if event.pool is None else state.pools.get(event.pool)
    if pool is None:
        return
    pool.target = max(0, event.children)
    if event.slots is not None and pool.shared:
        pool.slots = event.slots
        for child in pool.hosts:
            if child.up:
                resize_child(state, child, event.slots, now, out)
    if pool.policy.size_min is None:
        if not pool.dormant:
            _resize(state, pool, now, out)
        return
    # An autoscaled pool without children must still ask for a message, so it becomes an on-demand pool of one child.
    is_busy = pool.backlog or pool.suspects or any(child.in_flight for child in (*pool.hosts, *pool.spares))
    pool.dormant = not pool.target and not is_busy
    pool.target = 0 if pool.dormant else max(1, pool.target)
    _resize(state, pool, now, out)
    pool.target = max(1, pool.target)


def _resize(state: EngineState, pool: PoolState, now: Now, out: StepOutput) -> None:
    if state.stopping:
        return
    lacking = count_missing(state, pool)
    if lacking >= 0:
        adjust_children(state, pool, now, out)
        return
    lacking += _cancel_spawns(state, pool, -lacking)
    staying = [child for child in pool.hosts if child.replace and not child.waits]
    staying.sort(key=lambda child: (child.up, len(child.in_flight)))
    for child in staying[: max(0, -lacking)]:
        child.replace = False
        child.leaving = True
        in_flight = unstarted_jobs(child)
        if not child.up:
            kill(child, out)
        elif in_flight:
            recall(child, in_flight, out)
        leave_if_empty(state, child, now, out)


def start_dormant_pool(state: EngineState, pool: PoolState, now: Now, out: StepOutput) -> None:
    """Start an on-demand pool that has received its first task."""
    pool.dormant = False
    pool.started_at = now.monotonic
    for _ in range(pool.target):
        spawn(state, out, pool)


def _dispatch_suspect_to_main(state: EngineState, pool: PoolState, now: Now, out: StepOutput) -> None:
    """Run suspect jobs one at a time in the main process, because their code may not work in a fork.

    Other jobs continue. Those that a suspect takes with it have an attempt left, or they would be suspects too.
    """
    for child in pool.hosts:
        others = (job for job in child.in_flight.values() if not (job.is_failure_path or job.waiting))
        if child.up and not child.leaving and not any(state.is_suspect(job, pool) for job in others):
            dispatch_to_idle(state, child, pool.suspects.popleft(), now, out)
            return


def dispatch_suspects(state: EngineState, pool: PoolState, now: Now, out: StepOutput) -> None:
    """Give each suspect job its own child, starting up to `ALONE_MAX` of them."""
    suspects = pool.suspects
    if pool.policy.in_main:
        _dispatch_suspect_to_main(state, pool, now, out)
        return
    for child in pool.alone:
        if suspects and child.up and not child.leaving and not child.in_flight:
            dispatch_to_idle(state, child, suspects.popleft(), now, out)
    if suspects and pool.target and not state.stopping:
        _spawn_for_suspects(state, pool, out)


def _spawn_for_suspects(state: EngineState, pool: PoolState, out: StepOutput) -> None:
    # A child whose job waits is not counted, because the awaited task may be a suspect too.
    waiting = min(state.policy.extra_max, sum(1 for child in pool.alone if child.waits))
    present = sum(1 for child in pool.alone if not child.leaving) - waiting
    present += sum(1 for start in state.spawns if start.pool is pool and start.alone)
    busy = sum(1 for child in pool.alone if child.in_flight and not child.waits)
    for _ in range(min(ALONE_MAX, busy + len(pool.suspects)) - present):
        spawn(state, out, pool, alone=True)
