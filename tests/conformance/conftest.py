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
    # This one also counts a consumer's first claim, if its thread is slow to start.
    "test_a_consumer_is_woken_with_few_round_trips",
    # This one kills processes at arbitrary moments.
    "test_deaths_of_busy_consumers_lose_nothing",
)
"""The shipped suites cannot use our marks, which other projects do not register."""

CLEAN_STORE_TESTS = (
    "test_a_cursor_continues_in_either_order_although_dead_letters_are_removed",
    "test_a_queue_that_has_only_lanes_is_listed_and_sampled",
    "test_a_task_that_has_failed_again_is_outside_an_earlier_selection",
    "test_a_transfer_lists_empty_paused_queues_and_the_cancellations_that_apply",
    "test_a_transfer_lists_the_unclaimed_messages_in_the_order_of_their_lanes",
    "test_a_transfer_loads_each_message_once_with_its_state",
    "test_dead_letters_are_grouped_by_task_exception_and_line",
    "test_depth_of_all_queues_is_sorted_by_name_and_depth_of_some_names_only_those",
    "test_depth_peek_and_scan_include_the_messages_of_lanes",
    "test_errors_beyond_the_most_groups_share_one",
    "test_failures_are_counted_and_listed_apart_from_dead_letters",
    "test_find_returns_every_dead_letter_of_a_task_id",
    "test_seek_and_sample_reach_the_far_parts_of_a_queue",
    "test_the_limits_delete_the_oldest_failures_and_no_dead_letter",
)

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
    if item.name in CLEAN_STORE_TESTS:
        item.add_marker(pytest.mark.clean_store("lists, counts or samples the whole store"))
