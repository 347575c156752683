"""Generated durable tasks obey two rules: the body cannot tell a first run from a replay, and every wait ends.

A failure prints the program. Run it again by its seed, which is in the test's id.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter

import pytest

from support.durable_execution import TASK_ID, Execution, Outcome
from support.durable_programs import EVENTS, LAST_EVENT, generate
from support.proof_size import examples

pytestmark = pytest.mark.slow

_OWN_FAILURES = ("Declined", "ConnectionError", "ChordError", "WaitTimeout")
_SEED_OF_LOST_RACE = 519
"""Its program is killed between the error of one concurrent step and the end of the next."""


@pytest.mark.proof_variants(rf"-(?!{_SEED_OF_LOST_RACE})([3-9]\d|\d{{3}})$")  # the others from the seed 30 on
@pytest.mark.parametrize("seed", sorted({*range(examples(600)), _SEED_OF_LOST_RACE}))
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_program_does_the_same_with_and_without_replays(kind, seed):
    program = generate(seed, is_async=kind == "async def")
    print(program)

    undisturbed = Execution(program)
    expected = undisturbed.run()
    check_promises(undisturbed, expected)

    disturbed = Execution(program, is_disturbed=True)
    outcome = disturbed.run()
    check_promises(disturbed, outcome)
    assert outcome == expected

    if not program.needs_worker:
        assert Execution(program).run_eagerly() == expected._replace(accepted=[])


def check_promises(execution: Execution, outcome: Outcome) -> None:
    for runs in execution.runs.values():
        for earlier, later in itertools.pairwise(runs):
            # The cancellation of a failed task is raised in place of the error that has failed it.
            has_failed_there = len(earlier.seen) - 1 in later.cancelled_at and "Declined" in earlier.seen[-1]
            replayed = earlier.seen[:-1] if has_failed_there else earlier.seen
            assert later.seen[: len(replayed)] == replayed, "a replay sees something else"
        assert not any(re.search("'(clear|fraud)'[^>]", text) for text in runs[-1].seen), "an enum has become a string"

    assert [work for work, count in Counter(execution.effects).items() if count > 1] == [], "an effect is repeated"
    assert outcome.continuations == (outcome.state == "SUCCESS")
    assert outcome.state != "FAILURE" or outcome.result in _OWN_FAILURES

    may_be_interrupted = execution.program.needs_worker
    rounds = 1 + execution.is_revoked_after_failure  # the cancellation repeats a clean-up that has failed the task
    for work, attempts in execution.attempts.items():
        if work.tries is not None and work.owner == "main":  # the retry of a call gives a child further attempts
            allowed = min(work.outages + 1, work.tries * rounds)
            assert attempts == allowed or (may_be_interrupted and attempts < allowed), f"wrong retries of {work}"

    for last in execution.runs.get(TASK_ID, [])[-1:]:  # there is none if it was revoked before it started
        assert "Cancelled" not in last.seen or outcome.state != "SUCCESS"
        for name in (*EVENTS, LAST_EVENT):
            received = [approval for approval in last.events if approval.event == name]
            sent = [approval for approval in execution.sent_events if approval.event == name]
            assert received == sent[: len(received)], "events are lost, repeated or out of order"


@pytest.mark.proof_variants(r"-\d{2,}$")
@pytest.mark.parametrize("seed", range(examples(100)))
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_an_edit_between_runs_causes_no_effect_twice_or_for_the_past(kind, seed):
    program = generate(seed, is_async=kind == "async def", with_edit=True)
    print(program)
    expected = Execution(program).run()

    edited = Execution(program, deploys=True)
    outcome = edited.run()
    check_promises(edited, outcome)
    assert outcome == expected

    visits = range(max((run.visits for run in edited.runs.get(TASK_ID, [])), default=0))
    past_visits = visits[: edited.visits_before_deploy]
    may_stop = bool(edited.visits_before_deploy) and not program.edit.is_guarded
    if program.edit.kind != "remove" or not may_stop:  # a removal stops the task only if the step was clean-up
        assert edited.is_rolled_back == may_stop
    old_visits = visits if edited.is_rolled_back else past_visits
    old_effects = [] if program.edit.kind == "add" else [("old", visit) for visit in old_visits]
    new_effects = [] if program.edit.kind == "remove" else [("new", visit) for visit in visits[len(old_visits) :]]
    assert edited.edit_effects == old_effects + new_effects
