"""Demand for messages. One request is outstanding at a time, and it is replaced when the capacity changes."""

from __future__ import annotations

from math import inf

from celeriac.core.engine.deferral import expected_capacity, limit_request, postpone_search
from celeriac.core.engine.effects import RequestMessages
from celeriac.core.engine.events import Now
from celeriac.core.engine.state import EngineState, StepOutput

_LIMITED_PER_SLOT = 3
"""The prefetch while limited jobs wait for a slot. They are not sent ahead to a child, and every step scans them."""


def request_messages(state: EngineState, now: Now, out: StepOutput) -> None:
    """Emit a `RequestMessages` effect sized to the free prefetch capacity.

    For each pool, `capacity` is the number of additional jobs that fit and `idle` the number that fit in idle slots.
    Both are negative if the node holds too many. A request is due when a slot is idle or a child has less than half its
    prefetch depth.
    """
    total = idle_slots = surplus = 0
    least = state.policy.batch_max
    refilled = inf
    has_demand = False
    for pool in () if state.stopping else state.pools.values():
        if pool.dormant and pool.policy.is_for_batches:
            continue  # its task may never come to these queues, so the node does not search for it
        capacity = idle = -len(pool.backlog) - pool.limited_ready
        wants = pool.dormant
        up = False
        for child in pool.hosts:
            if not child.up or child.leaving:
                continue
            up = True
            held = len(child.in_flight)
            slots = child.slots
            depth = slots if child.blocked or child.depth < slots else child.depth
            if pool.limited_ready:
                depth = min(depth, slots * _LIMITED_PER_SLOT)
            if slots > held:
                idle += slots - held
                wants = True
            if depth > held:
                capacity += depth - held
                if held * 2 < depth:
                    wants = True
        if not up:
            capacity += expected_capacity(pool, now)
        elif pool.once_share and not state.pinned:
            capacity = min(capacity, _capacity_for_once(idle, pool.once_share))
        if capacity > 0:
            total += capacity
            least = min(least, capacity)
            has_demand = has_demand or wants
        else:
            least = 0
            surplus -= capacity
            refilled = min(refilled, pool.capacity)
        pool.capacity = capacity
        if idle > 0:
            idle_slots += idle
    if state.mixed:
        if 0 < refilled < inf:
            postpone_search(state, now, refilled)
        total = limit_request(state, now, total, least, surplus, has_demand=has_demand)
        # The budget refills continuously, so the request would otherwise be enlarged at every step.
        idle_slots //= 2
    limit = min(total, state.limits.claim_max)
    asked = state.asked
    if asked:
        if limit < asked or asked < min(idle_slots, limit):
            state.asked = limit
            out.take = RequestMessages(limit)
    elif has_demand and limit > 0:
        state.asked = limit
        out.take = RequestMessages(limit)


def _capacity_for_once(idle: int, share: float) -> int:
    """Return a capacity at which each at-most-once job finds an idle slot, or gets the next one that frees up."""
    return max(idle, int(idle / share)) if idle > 0 else int(1.0 / share) - 1
