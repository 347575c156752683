"""The shop of `support.shop` keeps the promises in the sandbox."""

from __future__ import annotations

import pytest

from support.proof_size import sized
from support.shop.checker import report
from support.shop.plans import INCIDENTS, KINDS, SMALL, chosen_seeds, draw_plan
from support.shop.worlds import SandboxPlayer

pytestmark = pytest.mark.slow

SEEDS = (*range(60), 67, 111, 194, 277, 279, 2262)
"""The single ones have shown faults that few plans meet."""


@pytest.fixture(scope="module")
def player():
    return SandboxPlayer()


def check(player, seed):
    history = player.play(draw_plan(seed, SMALL))
    if text := report(seed, history):
        pytest.fail(text, pytrace=False)


@pytest.mark.parametrize("seed", SEEDS)
def test_the_promises_hold(player, seed):
    check(player, seed)


@pytest.mark.proof
@pytest.mark.parametrize("seed", chosen_seeds(range(sized(2000))))
def test_the_promises_hold_in_thousands_of_plans(player, seed):
    check(player, seed)


def test_the_fixed_seeds_draw_every_kind_of_job_and_every_incident():
    events = [event for seed in SEEDS for event in draw_plan(seed, SMALL).events]

    assert {event.job.kind for event in events} >= set(KINDS)
    assert {event.action for event in events} >= set(INCIDENTS)
    assert any(event.job.rate_limited_parts for event in events)
