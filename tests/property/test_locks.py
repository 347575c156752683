"""In the random programs of `support.lock_programs`, the lock of a durable task holds, and blocks no key in silence."""

import pytest

from support.lock_programs import TROUBLES, draw_troubles, play
from support.proof_size import sized
from support.shop.plans import chosen_seeds

pytestmark = pytest.mark.slow

SEEDS = [*range(20), 1345]
"""In the last, two copies of a continuation crash together, and the one that is discarded returns first."""


def check(seed):
    if report := play(seed):
        pytest.fail(report, pytrace=False)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_two_holders_overlap_and_no_key_is_blocked_without_a_warning(seed):
    check(seed)


@pytest.mark.proof
@pytest.mark.parametrize("seed", chosen_seeds(range(100, 100 + sized(500))))
def test_that_holds_in_hundreds_of_programs(seed):
    check(seed)


def test_the_fixed_seeds_draw_every_trouble():
    assert {trouble for seed in SEEDS for trouble in draw_troubles(seed)} == set(TROUBLES)
