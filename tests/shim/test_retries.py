"""Retries in a program that overrides how tasks are sent."""

import pytest

pytestmark = pytest.mark.slow


def test_a_retry_passes_through_the_overrides_and_keeps_its_place_in_a_workflow(everywhere, tmp_path):
    printed = everywhere("wrapped_retries", "jobs", "client.py", options=("-Q", "celery,again"))

    expected = [
        "3 3 [3, 3]",
        "[2, 'north'] [2, 'north'] [[2, 'north'], [2, 'north']]",
        "again again ['again', 'again']",
        "True True [True, True]",
        "8",
    ]
    assert printed == dict.fromkeys(printed, expected)
    log = (tmp_path / "redis" / "wrapped_retries" / "worker.log").read_text()
    assert log.count("leaves its retry to an override") == 4
    assert "nothing was sent again" not in log
