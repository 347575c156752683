"""Runner for the model-based tests, which try random operation sequences ("histories").

The state machines are imported only when they run, because importing Hypothesis is slow.
"""

from __future__ import annotations

import os
from typing import Any

from celeriac_conformance.client_program import load

EXAMPLES_VARIABLE = "CELERIAC_TEST_EXAMPLES"
"""Environment variable with the number of random histories that a model-based test tries."""


def run_histories(machine: str, suite: Any, operations: int, *, same: bool) -> None:
    """Run a Hypothesis state machine.

    The number of histories is ``CELERIAC_TEST_EXAMPLES`` if set, else `suite.histories`.

    Args:
        machine: The state machine class as ``module:name``.
        suite: The suite instance that creates the stores.
        operations: The maximum number of operations per history.
        same: Use the same histories on every run and do not shrink failures. Otherwise randomize and shrink.
    """
    from hypothesis import HealthCheck, Phase, settings
    from hypothesis.stateful import run_state_machine_as_test

    run_state_machine_as_test(
        type("Machine", (load(machine),), {"suite": suite}),
        settings=settings(
            max_examples=int(os.environ.get(EXAMPLES_VARIABLE, str(suite.histories))),
            stateful_step_count=operations,
            # A store may be slow on a loaded machine, which is not a failure.
            deadline=None,
            suppress_health_check=(HealthCheck.too_slow, HealthCheck.filter_too_much),
            # Saved examples would be shared between different adapters that run the same test.
            database=None,
            derandomize=same,
            phases=(Phase.generate,) if same else (Phase.generate, Phase.shrink),
        ),
    )
