"""The judge of chaos: what it calls lost, completed twice, recovered, and what it does not believe."""

from __future__ import annotations

import pytest
from msgspec import structs

from celeriac_conformance.chaos.tasks import CHARGE, REFUND, SHIP, ChaosTaskRun, OnEndRun
from celeriac_conformance.chaos.verdict import (
    BundleEvidence,
    ClaimInterval,
    Completion,
    Evidence,
    FinalResult,
    ProcessKill,
    Recovery,
    judge,
    recoveries,
)

_MAIN, _CHILD, _SIBLING, _OTHER_MAIN, _OTHER_CHILD = 10, 11, 12, 20, 21
_NODE, _OTHER_NODE, _UNKNOWN_NODE = 1, 2, 3


def _run(task_id: str, name: str, pid: int, begun_at: float, ended_at: float | None) -> ChaosTaskRun:
    return ChaosTaskRun(task_id, name, _MAIN if pid in {_CHILD, _SIBLING} else _OTHER_MAIN, pid, begun_at, ended_at)


# Task a: killed with its child at 5, done by the other worker. Task b: done there in peace.
_GOOD = Evidence(
    ids=["a", "b"],
    finals={"a": FinalResult("SUCCESS", "a2"), "b": FinalResult("SUCCESS", "b1")},
    runs=[
        _run("a", "a1", _CHILD, 4.0, None),
        _run("a", "a2", _OTHER_CHILD, 5.5, 6.0),
        _run("b", "b1", _OTHER_CHILD, 4.0, 5.2),
    ],
    kills=[ProcessKill(5.0, "child", _CHILD, _MAIN)],
    claims=[
        ClaimInterval("a", _NODE, 3.9, 5.1),
        ClaimInterval("a", _OTHER_NODE, 5.4, 6.1),
        ClaimInterval("b", _OTHER_NODE, 3.9, 5.3),
    ],
    completions=[Completion("a", "SUCCESS", 6.1), Completion("b", "SUCCESS", 5.3)],
    duration_s=7.0,
)


def _judged(**changes: object) -> list[str]:
    report = judge(structs.replace(_GOOD, **changes), 10.0)
    assert report.passed == (not report.problems)
    return [problem.partition(":")[0] for problem in report.problems]


def test_a_good_run_passes_and_reports_its_counts():
    report = judge(_GOOD, 10.0)
    assert report.passed
    assert (report.sent, report.succeeded, report.lost, report.doubled, report.given_up) == (2, 2, 0, 0, 0)
    assert (report.repeated, report.runs_more) == (1, 1)
    assert (report.kills, report.kills_felt) == ({"child": 1}, 1)
    assert (report.recovery_p50_s, report.recovery_p99_s, report.recovery_worst_s) == (0.5, 0.5, 0.5)


@pytest.mark.parametrize(
    ("kill", "is_lost"),
    [
        (ProcessKill(4.5, "child", _SIBLING, _MAIN), False),
        (ProcessKill(4.5, "node", 99, _MAIN), False),
        (ProcessKill(4.5, "main", _MAIN, _MAIN), False),
        (ProcessKill(3.0, "child", _SIBLING, _MAIN), True),  # before the claim
        (ProcessKill(5.2, "child", _SIBLING, _MAIN), True),  # after it
        (ProcessKill(4.5, "child", _SIBLING, _OTHER_MAIN), True),
    ],
)
def test_a_third_crash_may_come_before_the_first_line_of_the_task(kill, is_lost):
    finals = {**_GOOD.finals, "a": FinalResult("FAILURE")}
    second = ProcessKill(5.7, "child", _OTHER_CHILD, _OTHER_MAIN)
    assert ("lost" in _judged(finals=finals, kills=[kill, *_GOOD.kills, second])) is is_lost


def test_a_repeat_that_no_log_names_is_a_failure():
    assert _judged(warned={"a": 1}) == []
    assert _judged(warned={"b": 1}) == ["started again without a warning in the log"]


@pytest.mark.parametrize(
    ("b_starts_at", "keys", "problems"),
    [
        (6.05, {"a": 1, "b": 1}, []),
        (5.8, {"a": 1, "b": 2}, []),
        (5.8, {"a": 1, "b": 1}, ["out of order"]),  # beside the second run of a
        (5.1, {"a": 1, "b": 1}, ["out of order"]),  # between the kill of a and its second run
        (1.0, {"a": 1, "b": 1}, ["out of order"]),
    ],
)
def test_a_task_that_starts_before_an_earlier_one_of_its_key_is_over_is_out_of_order(b_starts_at, keys, problems):
    runs = [*_GOOD.runs[:2], _run("b", "b1", _OTHER_CHILD, b_starts_at, b_starts_at + 0.01)]
    assert _judged(runs=runs, keys=keys) == problems


@pytest.mark.parametrize(("again_at", "problems"), [(4.1, []), (4.4, ["out of order"])])
def test_a_durable_task_may_repeat_a_step_only_until_the_next_one_has_started(again_at, problems):
    first = [_run("b", name, _OTHER_CHILD, at, at + 0.01) for name, at in (("b0", 4.0), ("b0 again", again_at))]
    runs = [*_GOOD.runs[:2], *first, structs.replace(_run("b", "b1", _OTHER_CHILD, 4.2, 5.2), step=1)]
    assert _judged(runs=runs, warned={"a": 1, "b": 1}) == problems


def _with_order(state: str, steps: list[int], killed: int | None = None) -> dict[str, object]:
    """Return the changes that add the cancelled task c, whose step `killed` has not ended."""
    runs = [
        ChaosTaskRun("c", "c1", _OTHER_MAIN, _OTHER_CHILD, step, None if step == killed else step + 0.5, step)
        for step in steps
    ]
    return {
        "ids": ["a", "b", "c"],
        "finals": {**_GOOD.finals, "c": FinalResult(state, "c1")},
        "runs": [*_GOOD.runs, *runs],
        "completions": [*_GOOD.completions, Completion("c", state, 3.0)],
        "cancelled": frozenset("c"),
    }


@pytest.mark.parametrize(
    ("state", "steps", "killed", "problems"),
    [
        ("REVOKED", [], None, []),
        ("REVOKED", [CHARGE, REFUND], None, []),
        ("SUCCESS", [CHARGE, SHIP], None, []),
        ("REVOKED", [CHARGE], None, ["wrong refunds"]),
        ("REVOKED", [CHARGE], CHARGE, ["wrong refunds"]),
        ("REVOKED", [CHARGE, REFUND], REFUND, ["wrong refunds"]),
        ("REVOKED", [REFUND], None, ["wrong refunds"]),
        ("REVOKED", [CHARGE, SHIP, REFUND], None, ["wrong refunds"]),
        ("SUCCESS", [CHARGE, SHIP, REFUND], None, ["wrong refunds"]),
    ],
)
def test_a_cancelled_task_must_refund_exactly_when_it_has_charged(state, steps, killed, problems):
    assert _judged(**_with_order(state, steps, killed)) == problems


def test_a_revoked_task_is_lost_unless_it_was_cancelled():
    order = _with_order("REVOKED", [CHARGE, REFUND])
    report = judge(structs.replace(_GOOD, **order), 10.0)
    assert (report.succeeded, report.revoked, report.refunded, report.given_up) == (2, 1, 1, 0)
    assert _judged(**order | {"cancelled": frozenset()}) == ["lost"]


@pytest.mark.parametrize("disturbance", ["sent_twice", "cancelled"])
def test_a_second_call_or_a_revocation_excuses_one_more_record_and_no_further_run(disturbance):
    disturbed = {disturbance: frozenset("b"), "warned": {"a": 1}}
    again = Completion("b", "SUCCESS", 5.4)
    assert _judged(completions=[*_GOOD.completions, again], **disturbed) == []
    assert _judged(completions=[*_GOOD.completions, again, again], **disturbed) == ["completed twice"]
    runs = [*_GOOD.runs, _run("b", "b2", _OTHER_CHILD, 4.1, 4.2)]
    assert _judged(runs=runs, **disturbed) == ["started again without a warning in the log"]


def _counts(succeeded: int, failed: int = 0, waiting: int = 0, cancelled: int = 0):
    return {"waiting": waiting, "succeeded": succeeded, "failed": failed, "cancelled": cancelled}


_ON_END = OnEndRun("end", "x", 6.05, _counts(2))
_BUNDLE = BundleEvidence("x", ["a", "b"], _counts(2), [_ON_END])


@pytest.mark.parametrize(
    ("changes", "warnings", "fault"),
    [
        ({}, 0, ""),
        ({"on_end_runs": []}, 0, "on_end never came"),
        ({"on_end_runs": [_ON_END, _ON_END]}, 1, ""),
        ({"on_end_runs": [_ON_END, _ON_END]}, 0, "on_end came twice"),
        ({"on_end_runs": [_ON_END, structs.replace(_ON_END, id="other")]}, 1, "on_end came twice"),
        ({"on_end_runs": [structs.replace(_ON_END, started_at=5.9)]}, 0, "on_end came early"),
        ({"on_end_runs": [structs.replace(_ON_END, counts=_counts(1, waiting=1))]}, 0, "counted"),
        ({"counts": _counts(3)}, 0, "counted"),
        ({"counts": _counts(1, failed=1)}, 0, "counted"),
        ({"counts": _counts(2, cancelled=1)}, 0, "counted"),
    ],
)
def test_a_bundle_must_count_its_tasks_and_send_on_end_once_after_them(changes, warnings, fault):
    bundles = [structs.replace(_BUNDLE, **changes)]
    report = judge(structs.replace(_GOOD, bundles=bundles, warned={"a": 1, "end": warnings}), 10.0)
    assert (report.bundles, report.wrong_bundles, report.passed) == (1, bool(fault), not fault)
    assert all(problem.startswith(f"wrong bundles: x ({fault}") for problem in report.problems)


@pytest.mark.parametrize(
    ("ended_at", "counts", "problems"),
    [
        (None, _counts(1, failed=1), []),
        (None, _counts(2), ["wrong bundles"]),
        (6.0, _counts(1, failed=1), []),
        (6.0, _counts(2), []),
    ],
)
def test_a_task_that_was_given_up_may_count_as_succeeded_only_if_one_of_its_runs_returned(ended_at, counts, problems):
    runs_of_a = [_run("a", "a1", _CHILD, 4.0, None)] * 2 + [_run("a", "a2", _OTHER_CHILD, 5.5, ended_at)]
    finals = {**_GOOD.finals, "a": FinalResult("FAILURE")}
    bundle = BundleEvidence("x", ["a", "b"], counts, [structs.replace(_ON_END, counts=counts)])
    assert _judged(runs=[*runs_of_a, _GOOD.runs[2]], finals=finals, bundles=[bundle]) == problems


def test_a_task_without_a_final_state_is_lost():
    assert _judged(finals={"b": FinalResult("SUCCESS", "b1")}) == ["lost"]
    assert "lost" in _judged(finals={**_GOOD.finals, "a": FinalResult("RETRY")})


def test_a_task_that_never_left_a_trace_is_lost():
    assert _judged(ids=["a", "b", "c"]) == ["lost"]


def test_a_failed_task_counts_as_lost_unless_it_started_three_times():
    failed = {**_GOOD.finals, "a": FinalResult("FAILURE")}
    assert _judged(finals=failed) == ["lost"]
    thrice = [*_GOOD.runs, _run("a", "a3", _OTHER_CHILD, 5.6, None)]
    assert _judged(finals=failed, runs=thrice) == []
    assert judge(structs.replace(_GOOD, finals=failed, runs=thrice), 10.0).given_up == 1


def test_two_final_records_count_as_a_double_completion_in_any_state():
    for state in ("SUCCESS", "FAILURE"):
        twice = [*_GOOD.completions, Completion("b", state, 5.4)]
        assert _judged(completions=twice) == ["completed twice"]


def test_a_result_that_no_run_returned_is_a_problem():
    assert _judged(finals={**_GOOD.finals, "b": FinalResult("SUCCESS", "a2")}) == ["a result that no run has returned"]
    begun = [run for run in _GOOD.runs if run.id != "b"] + [_run("b", "b1", _OTHER_CHILD, 4.0, None)]
    assert _judged(runs=begun) == ["a result that no run has returned"]


def test_a_result_missing_from_the_audit_log_is_a_problem():
    blind = [one for one in _GOOD.completions if one.id != "b"]
    assert _judged(completions=blind) == ["a result whose record is missing from the audit log"]


def test_leftover_messages_and_reported_problems_fail_the_verdict():
    assert _judged(waiting=3) == ["3 messages are left in the queue"]
    assert _judged(problems=("a process was left behind",)) == ["a process was left behind"]


def test_a_run_in_which_no_kill_hits_a_task_fails_the_verdict():
    assert _judged(kills=[]) == ["nothing is proven"]
    assert _judged(kills=[ProcessKill(9.0, "main", _MAIN, _MAIN)]) == ["nothing is proven"]


def test_recovery_at_the_bound_fails():
    assert not judge(_GOOD, 0.5).passed
    assert judge(_GOOD, 0.51).passed


def test_a_task_that_never_resumes_has_an_infinite_recovery_time():
    gone = structs.replace(
        _GOOD, runs=[_GOOD.runs[0], _GOOD.runs[2]], completions=[_GOOD.completions[1]], claims=_GOOD.claims[:1]
    )
    assert judge(gone, 10.0).recovery_worst_s == float("inf")


def _took(evidence: Evidence) -> list[tuple[int, float]]:
    return [(one.tasks, round(one.took_s, 3)) for one in recoveries(evidence)]


def test_recovery_time_is_the_longest_gap_among_the_killed_workers_tasks():
    held = ClaimInterval("c", _NODE, 4.5, 5.1)
    late = structs.replace(
        _GOOD,
        ids=["a", "b", "c"],
        runs=[*_GOOD.runs, _run("c", "c1", _OTHER_CHILD, 8.0, 8.1)],
        claims=[*_GOOD.claims, held],
        completions=[*_GOOD.completions, Completion("c", "SUCCESS", 8.2)],
    )
    assert _took(late) == [(2, 3.0)]


def test_claims_of_another_worker_do_not_count_towards_recovery():
    late = structs.replace(
        _GOOD,
        runs=[*_GOOD.runs, _run("c", "c1", _OTHER_CHILD, 8.0, 8.1)],
        claims=[*_GOOD.claims, ClaimInterval("c", _OTHER_NODE, 4.5, 8.2)],
    )
    assert _took(late) == [(1, 0.5)]


def test_claims_of_a_node_with_an_unknown_worker_count_towards_recovery():
    late = structs.replace(
        _GOOD,
        runs=[*_GOOD.runs, _run("c", "c1", _OTHER_CHILD, 8.0, 8.1)],
        claims=[*_GOOD.claims, ClaimInterval("c", _UNKNOWN_NODE, 4.5, 5.1), ClaimInterval("c", _OTHER_NODE, 7.9, 8.2)],
    )
    assert _took(late) == [(2, 3.0)]


def test_a_task_in_a_sibling_child_counts_towards_recovery_only_if_the_node_died():
    sibling = structs.replace(
        _GOOD,
        runs=[*_GOOD.runs, _run("c", "c1", _SIBLING, 4.0, 9.0)],
        claims=[*_GOOD.claims, ClaimInterval("c", _NODE, 3.9, 9.1)],
        completions=[*_GOOD.completions, Completion("c", "SUCCESS", 9.1)],
    )
    assert _took(sibling) == [(1, 0.5)]
    node_died = structs.replace(sibling, kills=[ProcessKill(5.0, "node", 99, _MAIN)])
    assert _took(node_died) == [(2, 4.1)]


def test_tasks_completed_before_the_kill_do_not_count_towards_recovery():
    done = structs.replace(_GOOD, kills=[ProcessKill(5.35, "main", _OTHER_MAIN, _OTHER_MAIN)])
    assert [one.tasks for one in recoveries(done)] == []


def test_percentiles_are_observed_values_and_the_p99_of_few_is_the_worst():
    kills = [ProcessKill(4.5 + number / 100, "child", _CHILD, _MAIN) for number in range(3)]
    report = judge(structs.replace(_GOOD, kills=kills), 10.0)
    gaps = sorted(one.took_s for one in recoveries(structs.replace(_GOOD, kills=kills)))
    assert isinstance(recoveries(_GOOD)[0], Recovery)
    assert (report.recovery_p50_s, report.recovery_p99_s) == (gaps[1], gaps[2])
