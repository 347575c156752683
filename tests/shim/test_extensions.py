"""Components written for Celery's worker behave the same with the compatibility package."""

import pytest

pytestmark = pytest.mark.slow


def test_steps_consumers_requests_and_commands_run_as_in_celery(everywhere):
    printed = everywhere("extended", "depot", "client.py", ("--site", "Basel"))
    expected = [
        "Basel",
        "received depot.site t1",
        "received depot.sort None",
        "timeout depot.sort True 1",
        "failure depot.sort ['never'] SoftTimeLimitExceeded True",
        "parcel {'kg': 1} {'from': 'Bern'}",
        "parcel {'kg': 2} {'from': 'Bern'}",
        "{'ok': 8, 'app': 'depot'}",
    ]
    assert printed == dict.fromkeys(printed, expected)


def test_replaced_components_a_late_base_class_and_a_tracer_work_as_in_celery(everywhere):
    printed = everywhere("customized", "portal", "client.py")
    expected = [
        "late base",
        "['late base', 'acme', True, 'portal: %(message)s', ['is a Worker: True', 'task init', 'worker init']]",
        "3",
        "[2, 4, 7]",
        (
            "KeyError('gone') ['portal.flaky try 0 of acme', 'portal.flaky raised Retry', 'portal.flaky try 1 of acme', "
            "'portal.flaky raised KeyError']"
        ),
        "[['extra', 'portal'], 4, True]",
    ]
    assert printed == dict.fromkeys(printed, expected)


def test_printing_an_unanswered_ping_and_a_remapped_sigterm_behave_as_in_celery(everywhere, monkeypatch, tmp_path):
    monkeypatch.setenv("REMAP_SIGTERM", "SIGQUIT")
    printed = everywhere("operated", "plant", "client.py")  # which checks that the worker exits with 0
    expected = ["[True, None, 'w', 'celery.redirected', 2]", "[] True", "None True"]
    assert printed == dict.fromkeys(printed, expected)
    assert [file.read_text() for file in tmp_path.rglob("shutdown")] == ["Cold 1"] * len(printed)


def test_registered_proxies_early_steps_and_receivers_of_prerun_work_as_in_celery(everywhere):
    printed = everywhere("registered", "archive", "client.py")
    expected = [
        "['register', 'register_task', 'item', 'update', 'setdefault']",
        "delivered",
        "pool None, autoscaler None",
        "['QUEUED', 'STARTED']",
        "5 SUCCESS",
    ]
    assert printed == dict.fromkeys(printed, expected)
