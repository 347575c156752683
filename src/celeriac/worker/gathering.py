"""When it pays to wait a moment, so that what children have to say is committed together."""

from __future__ import annotations

from collections.abc import Sequence

from celeriac.core.engine.state import PoolState

GATHER_S = 0.0007
"""While every child has much to do, outcomes are gathered for so long, to be committed together. A child of small tasks
ends dozens meanwhile; for longer, and it would run out of work."""
_GATHER_DEPTH = 24
"""That much: jobs in flight of the child that has the fewest."""
_GATHER_EVENTS = 16
"""Many jobs of a child of many slots may all be waiting for something: it is busy if a turn brings so much news."""


def is_worth_gathering(pools: Sequence[PoolState], gathered: int) -> bool:
    """True if some pool has work, and no child of such a pool is short of it."""
    is_busy = False
    for pool in pools:
        in_flight = [len(child.in_flight) for child in pool.hosts if child.up]
        if any(in_flight):
            if min(in_flight) < _GATHER_DEPTH or (pool.shared and gathered < _GATHER_EVENTS):
                return False
            is_busy = True
    return is_busy
