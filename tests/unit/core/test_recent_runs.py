"""When errors amount to a storm of retries or point at one worker."""

import pytest

from celeriac.core.recent_runs import RECENT_S, RecentRuns, RunCounts


def test_a_storm_shows_after_many_successes_and_ends_with_successes_or_with_time():
    recent = RecentRuns()

    def is_storm(runs: int, retries: int) -> bool:
        return recent.advance({"sync": RunCounts(runs, errors=retries, retries=retries)}, 0.0)["sync"].is_storm

    assert [is_storm(100_000, 500), is_storm(30, 30), is_storm(70, 70), is_storm(50, 0)] == [False, False, True, False]
    assert is_storm(100, 100)
    assert recent.advance({}, RECENT_S)["sync"].is_storm
    assert recent.advance({}, RECENT_S + 1) == {}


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
    assert RunCounts(100, errors, first_error_at=50).is_worse_than(others) is is_blamed
