"""How long a busy node pauses before it reads outcomes."""

from __future__ import annotations

import pytest

from celeriac._core.engine.events import Now
from celeriac._core.engine.handling import new_state, start
from celeriac._core.model.calls.policy import EnginePolicy, PoolPolicy
from celeriac.worker.node.gathering import PAUSE_MAX_S, PAUSE_MIN_S, Gathering


def gathering_for(held: tuple[int, ...], job_s: float) -> Gathering:
    state = new_state(EnginePolicy(pools=(PoolPolicy("prefork", len(held)),)), {})
    start(state, Now(0.0, 0.0))
    for child, count in zip(state.children.values(), held, strict=True):
        child.up, child.avg_s = True, job_s
        child.in_flight.update(dict.fromkeys(range(count)))
    return Gathering(tuple(state.pools.values()))


@pytest.mark.parametrize(
    ("held", "job_s", "expected_s"),
    [
        ((0, 0), 0.001, 0.0),
        ((100, 0), 0.001, 0.0),
        ((100, 3), 0.001, 0.0),
        ((30, 30), 0.00001, PAUSE_MIN_S),
        ((30, 200), 0.0005, 0.00225),
        ((200, 200), 0.001, PAUSE_MAX_S),
    ],
)
def test_the_pause_is_a_small_part_of_the_least_work_that_a_child_holds(held, job_s, expected_s):
    gathering = gathering_for(held, job_s)
    pauses = [gathering.pause_s(1, is_congested=False) for _ in range(20)]
    assert max(pauses) == pauses[-1] == pytest.approx(expected_s)


def test_a_full_socket_shortens_the_pause():
    gathering = gathering_for((200, 200), 0.001)
    for _ in range(20):
        gathering.pause_s(1, is_congested=False)
    assert gathering.pause_s(1, is_congested=True) == PAUSE_MIN_S
    assert gathering.pause_s(1, is_congested=False) < 2 * PAUSE_MIN_S


def test_a_node_that_is_busy_itself_pauses_briefly():
    gathering = gathering_for((200, 200), 0.001)
    assert {gathering.pause_s(1, is_congested=False, busy_s=PAUSE_MAX_S) for _ in range(20)} == {PAUSE_MIN_S}
