"""Random workflows, run by a worker of the sandbox, equal a small interpreter of what they mean; so do those whose worker is
killed on the way."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from celeriac._core.wire.signatures import expression_of, mapping_of
from support.workflow_bench import CRASHES, Bench, Case
from support.workflow_meaning import grown

pytestmark = pytest.mark.slow

SIZES = st.integers(1, 50)
SEEDS = st.integers(0, 2**32)


@pytest.mark.timeout(3600)
@given(SIZES, SEEDS)
def test_a_workflow_matches_the_model_even_when_its_worker_is_killed(size, seed):
    case = Case(seed, size)
    runs = case.check()
    if runs:
        case.check((case.chance.choice(CRASHES), case.chance.randrange(runs), case.chance.randint(1, 2)))


@given(SIZES, SEEDS)
def test_an_eager_workflow_matches_the_model(size, seed):
    Case(seed, size, on_worker=False).check_in_place()


@given(SIZES, SEEDS)
def test_a_workflow_survives_its_form_on_the_wire(size, seed):
    bench = Bench()
    try:
        built = bench.build(grown(random.Random(seed), size))
    finally:
        bench.app.close()
    assert expression_of(mapping_of(built.expression)) == built.expression
