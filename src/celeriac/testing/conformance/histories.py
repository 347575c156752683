"""Runner for the model-based tests, which try random operation sequences ("histories").

The state machines need Hypothesis and are imported only when they run, so the suites can be imported without it.
"""

from __future__ import annotations

import os
from typing import Any

import pytest

from celeriac.model.extras import install_advice
from celeriac.testing.conformance.client_program import load
from celeriac.testing.conformance.requirements import EXTRA

EXAMPLES_VARIABLE = "CELERIAC_TEST_EXAMPLES"
"""Environment variable with the number of random histories that a model-based test tries."""


def run_histories(machine: str, suite: Any, steps: int, *, same: bool) -> None:
    """Run a Hypothesis state machine. If Hypothesis is missing, fail with installation instructions.

    The number of histories is ``CELERIAC_TEST_EXAMPLES`` if set, else `suite.histories`.

    Args:
        machine: The state machine class as ``module:name``.
        suite: The suite instance that creates the stores.
        steps: The maximum number of steps per history.
        same: Use the same histories on every run and do not shrink failures. Otherwise randomize and shrink.
    """
    try:
        from hypothesis import HealthCheck, Phase, settings
        from hypothesis.stateful import run_state_machine_as_test
    except ImportError:
        pytest.fail(f"the model test needs Hypothesis; {install_advice(EXTRA)}", pytrace=False)
    run_state_machine_as_test(
        type("Machine", (load(machine),), {"suite": suite}),
        settings=settings(
            max_examples=int(os.environ.get(EXAMPLES_VARIABLE, str(suite.histories))),
            stateful_step_count=steps,
            # A store may be slow on a loaded machine, which is not a failure.
            deadline=None,
            suppress_health_check=(HealthCheck.too_slow, HealthCheck.filter_too_much),
            # Saved examples would be shared between different adapters that run the same test.
            database=None,
            derandomize=same,
            phases=(Phase.generate,) if same else (Phase.generate, Phase.shrink),
        ),
    )
