"""Puts the tests of the shipped suites into this project's tiers."""

import os
import re
import sys
from pathlib import Path

import pytest

from celeriac_conformance.base import StoreTestBase

HERE = Path(__file__).parent

# The package of a third party, as if it were installed.
sys.path.insert(0, str(HERE / "third_party"))

# The model tests run their full number of newly drawn histories in `make proof`, and ten fixed ones otherwise.
# The bulk tests run at their full size there, and at a quarter of it otherwise.
if os.environ.get("HYPOTHESIS_PROFILE") != "proof":
    StoreTestBase.same_histories = True
    StoreTestBase.histories = 10
    StoreTestBase.size_percent = 25

PROOF_TESTS = (
    # These measure latency.
    "test_the_median_pickup_is_as_fast_as_a_push_and_needs_no_poll",
    "test_the_median_wakeup_is_as_fast_as_a_push_and_needs_no_poll",
    "test_a_backend_that_pushes_wakes_at_once",
    # This one kills processes at arbitrary moments.
    "test_deaths_of_busy_consumers_lose_nothing",
)
"""The shipped suites cannot use our marks, which other projects do not register."""

COSTLY_ON_SQL = re.compile(
    r"(?<!killed_)process|death_of|random_histories|thousands|many_threads|after_many_keys_expire"
)
QUORUM_SAMPLE = re.compile(r"kill|crash|dead|delay|due|purge|release")


def pytest_itemcollected(item: pytest.Item) -> None:
    # Each client process and each history costs about a second with SQLAlchemy.
    is_costly = item.path.name == "test_sql.py" and COSTLY_ON_SQL.search(item.name)
    # Quorum queues share their code with classic ones, and each test declares a queue, which takes long.
    is_variant = "TestQuorumQueues" in item.nodeid and not QUORUM_SAMPLE.search(item.name)
    if item.name in PROOF_TESTS or is_costly or is_variant:
        item.add_marker(pytest.mark.proof)
