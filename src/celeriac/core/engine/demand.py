"""Demand for messages. One request is outstanding at a time, and it is replaced when the capacity changes."""

from __future__ import annotations

from math import inf

from msgspec import Struct

from celeriac.core.engine.deferral import expected_capacity, limit_request, postpone_search
from celeriac.core.engine.effects import RequestMessages
from celeriac.core.engine.events import Now
from celeriac.core.engine.state import EngineState, PoolState, StepOutput

_LIMITED_PER_SLOT = 3
"""The prefetch while limited jobs wait for a slot. They are not sent ahead to a child, and every step scans them."""


class _Demand(Struct, frozen=True, gc=False):
    """The room in one pool. Both numbers are negative if the node holds too many jobs for it."""

    capacity: int
    """The number of additional jobs that fit."""
    idle: int
    """The number of additional jobs that fit in idle slots."""
    is_due: bool
    """Whether a slot is idle or a child has less than half its prefetch depth."""


def request_messages(state: EngineState, now: Now, out: StepOutput) -> None:
    """Emit a `RequestMessages` effect sized to the free prefetch capacity of all pools."""
    total = 0
    idle_slots = 0
    surplus = 0
    least = state.policy.batch_max
    refilled = inf
    has_demand = False
    pools = () if state.stopping else state.pools.values()
    for pool in pools:
        if pool.dormant and pool.policy.is_for_batches:
            continue  # its task may never come to these queues, so the node does not search for it
        demand = _demand_of(state, pool, now)
        if demand.capacity > 0:
            total += demand.capacity
            least = min(least, demand.capacity)
            has_demand |= demand.is_due
        else:
            least = 0
            surplus -= demand.capacity
            refilled = min(refilled, pool.capacity)
        pool.capacity = demand.capacity
        if demand.idle > 0:
            idle_slots += demand.idle
    if state.mixed:
        if 0 < refilled < inf:
            postpone_search(state, now, refilled)
        total = limit_request(state, now, total, least, surplus, has_demand=has_demand)
        # The budget refills continuously, so the request would otherwise be enlarged at every step.
        idle_slots //= 2
    limit = min(total, state.limits.claim_max)
    if _needs_request(state.asked, limit, idle_slots, has_demand=has_demand):
        state.asked = limit
        out.take = RequestMessages(limit)


def _needs_request(asked: int, limit: int, idle_slots: int, *, has_demand: bool) -> bool:
    """Return whether to request `limit` messages. `asked` is the limit of the outstanding request, or 0."""
    if not asked:
        return has_demand and limit > 0
    return limit < asked or asked < min(idle_slots, limit)


def _demand_of(state: EngineState, pool: PoolState, now: Now) -> _Demand:
    waiting = len(pool.backlog) + pool.limited_ready
    capacity = -waiting
    idle = -waiting
    is_due = pool.dormant
    has_ready_child = False
    for child in pool.hosts:
        if not child.up or child.leaving:
            continue
        has_ready_child = True
        held = len(child.in_flight)
        slots = child.slots
        depth = slots if child.blocked or child.depth < slots else child.depth
        if pool.limited_ready:
            depth = min(depth, slots * _LIMITED_PER_SLOT)
        if slots > held:
            idle += slots - held
            is_due = True
        if depth > held:
            capacity += depth - held
            if held * 2 < depth:
                is_due = True
    if not has_ready_child:
        capacity += expected_capacity(pool, now)
    elif pool.once_share and not state.pinned:
        capacity = min(capacity, _capacity_for_once(idle, pool.once_share))
    return _Demand(capacity, idle, is_due)


def _capacity_for_once(idle: int, share: float) -> int:
    """Return a capacity at which each at-most-once job finds an idle slot, or gets the next one that frees up."""
    return max(idle, int(idle / share)) if idle > 0 else int(1.0 / share) - 1
