"""When errors amount to a storm of retries or point at one worker."""

import pytest

from celeriac._core.monitoring.recent_runs import RECENT_S, RecentRuns, RunCounts, runs_since


def total(recent: RecentRuns, now: float, new: RunCounts | None = None) -> RunCounts:
    return sum(recent.advance({} if new is None else {"sync": new}, now)["sync"], RunCounts())


def test_a_storm_shows_after_many_successes_and_ends_with_successes_or_with_time():
    recent = RecentRuns()

    def is_storm(runs: int, retries: int) -> bool:
        return total(recent, 0.0, RunCounts(runs, errors=retries, retries=retries, retry_due_at=60)).is_storm

    assert [is_storm(100_000, 500), is_storm(30, 30), is_storm(70, 70), is_storm(50, 0)] == [False, False, True, False]
    assert is_storm(100, 100)
    assert total(recent, RECENT_S).is_storm
    assert recent.advance({}, RECENT_S + 1) == {}


def test_a_storm_outlasts_a_success_between_two_rounds_and_ends_for_good_with_one_after_the_last():
    recent = RecentRuns()
    total(recent, 5, RunCounts(108, 108, 108, last_run_at=5, retry_due_at=600))
    assert not total(recent, 300, RunCounts(1, last_run_at=300, completed_at=300)).has_recovered(700)
    counts = total(recent, 605, RunCounts(12, last_run_at=605, completed_at=605))
    assert not counts.has_recovered(605)  # another worker may not have reported its retries yet
    assert counts.has_recovered(700)
    assert not total(recent, 700, RunCounts(1, 1, 1, last_run_at=700, retry_due_at=710)).is_storm


@pytest.mark.parametrize(
    ("periods", "is_blamed"),
    [
        pytest.param({40: (150, 0), 55: (8, 8)}, False, id="it has failed too"),
        pytest.param({52: (158, 8), 60: (3, 0)}, False, id="its successes and errors are in one period"),
        pytest.param({52: (150, 0), 55: (8, 8)}, False, id="its successes were reported late"),
        pytest.param({40: (150, 0), 90: (1, 0)}, False, id="it has hardly run the task since"),
        pytest.param({40: (150, 0), 55: (8, 0)}, True, id="it has gone on succeeding"),
        pytest.param({40: (50, 30), 55: (8, 0)}, True, id="its own errors were earlier"),
    ],
)
def test_the_earlier_runs_of_another_worker_are_not_compared(periods, is_blamed):
    recent = RecentRuns()
    for at, (runs, errors) in periods.items():
        recent.advance({"pay": RunCounts(runs, errors, runs_before_error=runs - errors, last_run_at=at)}, at)
    others = runs_since(recent.advance({}, 100)["pay"], 50)
    assert RunCounts(14, 14, first_error_at=50).is_worse_than(others) is is_blamed


def test_a_worker_reports_few_periods_of_a_rare_task():
    recent = RecentRuns()
    for at in range(150):
        recent.advance({"sync": RunCounts(1, last_run_at=at)}, at)
    assert [each.runs for each in recent.advance({}, 150)["sync"]] == [36, 32, 16, 8, 4, 2, 1, 1]


@pytest.mark.parametrize(
    ("errors", "others", "is_blamed"),
    [
        pytest.param(100, RunCounts(2, last_run_at=60), True, id="it takes nearly all tasks"),
        pytest.param(50, RunCounts(100, 5, last_run_at=60), True, id="half of its processes are broken"),
        pytest.param(50, RunCounts(3, last_run_at=60), False, id="the others were lucky"),
        pytest.param(60, RunCounts(100, 40, last_run_at=60), False, id="the others fail too"),
        pytest.param(100, RunCounts(100, last_run_at=40), False, id="the others have not run it since"),
        pytest.param(100, RunCounts(), False, id="it is alone"),
    ],
)
def test_a_worker_is_blamed_only_if_others_complete_the_task_meanwhile(errors, others, is_blamed):
    assert RunCounts(100, errors, first_error_at=50).is_worse_than(runs_since([others], 50)) is is_blamed
