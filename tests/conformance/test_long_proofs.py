"""The long form of what the suites try at random: `make proof` runs it."""

import pytest

from celeriac_conformance.histories import EXAMPLES_VARIABLE
from celeriac_conformance.mutation import run_test
from conformance import test_memory, test_sqlite
from support.proof_size import sized

pytestmark = [pytest.mark.proof, pytest.mark.timeout(1800)]

ROUNDS = sized(50, 3)


@pytest.mark.parametrize(
    ("suite", "examples"),
    [
        (test_memory.TestMemoryBroker, 3000),
        (test_memory.TestMemoryBackend, 3000),
        (test_memory.TestMemoryKv, 3000),
        (test_sqlite.TestSqliteBroker, 1500),
        (test_sqlite.TestSqliteBackend, 1500),
        (test_sqlite.TestSqliteKv, 1500),
    ],
)
def test_thousands_of_random_histories_agree_with_the_reference(suite, examples, monkeypatch):
    monkeypatch.setenv(EXAMPLES_VARIABLE, str(sized(examples)))
    outcome = run_test(suite, "test_random_histories_agree_with_the_reference")
    assert outcome.kind == "passed", outcome.why


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("suite", "test"),
    [
        (test_memory.TestMemoryBroker, "test_many_threads_lose_nothing_and_hold_nothing_twice"),
        (test_memory.TestMemoryBroker, "test_closing_under_load_ends_every_call_in_time_with_our_own_errors_only"),
        (test_memory.TestMemoryBackend, "test_of_many_successes_that_race_exactly_one_stays"),
        (test_sqlite.TestSqliteBroker, "test_many_threads_lose_nothing_and_hold_nothing_twice"),
        (test_sqlite.TestSqliteBroker, "test_many_processes_lose_nothing_and_hold_nothing_twice"),
        (test_sqlite.TestSqliteBroker, "test_closing_under_load_ends_every_call_in_time_with_our_own_errors_only"),
        (test_sqlite.TestSqliteBroker, "test_the_death_of_a_publisher_loses_nothing_that_was_confirmed"),
        (
            test_sqlite.TestSqliteBroker,
            "test_a_death_during_settlements_leaves_each_one_fully_committed_or_not_at_all",
        ),
        (test_sqlite.TestSqliteBroker, "test_deaths_of_busy_consumers_lose_nothing"),
        (
            test_sqlite.TestSqliteBroker,
            "test_the_death_of_a_registered_owner_is_detected_at_once_and_counts_only_running_messages",
        ),
        (test_sqlite.TestSqliteBackend, "test_the_death_of_a_writer_loses_nothing_that_was_confirmed"),
        (test_sqlite.TestSqliteBackend, "test_of_many_successes_that_race_exactly_one_stays"),
        (test_sqlite.TestSqliteBackend, "test_a_waiter_is_woken_by_another_process"),
        (test_sqlite.TestSqliteKv, "test_atomic_methods_are_atomic_across_processes"),
        (test_sqlite.TestSqliteBroker, "test_the_median_pickup_is_as_fast_as_a_push_and_needs_no_poll"),
        (test_sqlite.TestSqliteBackend, "test_the_median_wakeup_is_as_fast_as_a_push_and_needs_no_poll"),
        (test_sqlite.TestSqliteBus, "test_the_median_wakeup_is_as_fast_as_a_push_and_needs_no_poll"),
        (test_sqlite.TestSqliteBroker, "test_extend_renews_all_claims_and_they_expire_when_renewal_stops"),
        (test_sqlite.TestSqliteBroker, "test_closing_keeps_what_is_held_until_its_lease_ends"),
    ],
)
def test_concurrency_and_crash_conformance_tests_pass_when_repeated_many_times(suite, test):
    for number in range(ROUNDS):
        outcome = run_test(suite, test)
        assert outcome.kind == "passed", f"round {number}: {outcome.why}"
