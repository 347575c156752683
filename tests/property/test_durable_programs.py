"""Generated durable tasks obey three rules: the body cannot tell a first run from a replay, every wait ends, and each
block that was not left is undone once, at the right time.

A failure prints the program. Run it again by its seed, which is in the test's id.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter

import pytest

from support.durable_execution import TASK_ID, Execution, Outcome, Undo, Work
from support.durable_programs import EVENTS, LAST_EVENT, Program, generate
from support.proof_size import examples

pytestmark = pytest.mark.slow

_OWN_FAILURES = ("Declined", "ConnectionError", "ChordError", "WaitTimeout", "TaskRevokedError")
_LOST_RACE = """
@durable_task
async def main(self):
    run = execution.begin(self)
    try:
        await run.race(x=run.work(1, durable.key("x"), is_declined=True), y=run.work(2, durable.key("y"), is_cut_off=True))
    except Declined:
        run.waited(await durable.asleep("nap", 1))
    return run.seen
"""


@pytest.mark.proof_variants(r"-([3-9]\d|\d{3})$")  # from the seed 30 on
@pytest.mark.parametrize("seed", range(examples(600)))
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_program_does_the_same_with_and_without_replays(kind, seed):
    check_replays(generate(seed, is_async=kind == "async def"))


def test_a_kill_between_the_error_of_one_concurrent_step_and_the_end_of_the_next_keeps_their_order():
    check_replays(Program(seed=0, bodies={"main": _LOST_RACE.splitlines()}))


def check_replays(program: Program) -> None:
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
            assert later.seen[: len(earlier.seen)] == earlier.seen, "a replay sees something else"
        assert not any(re.search("'(clear|fraud)'[^>]", text) for text in runs[-1].seen), "an enum has become a string"

    assert [work for work, count in Counter(execution.effects).items() if count > 1] == [], "an effect is repeated"
    assert outcome.continuations == (outcome.state == "SUCCESS")
    assert outcome.state != "FAILURE" or outcome.result in _OWN_FAILURES

    may_be_interrupted = execution.program.needs_worker
    for work, attempts in execution.attempts.items():
        if work.tries is not None and work.owner == "main":  # the retry of a call gives a child further attempts
            allowed = min(work.outages + 1, work.tries)
            assert attempts == allowed or (may_be_interrupted and attempts < allowed), f"wrong retries of {work}"

    for last in execution.runs.get(TASK_ID, [])[-1:]:  # there is none if it was revoked before it started
        for name in (*EVENTS, LAST_EVENT):
            received = [approval for approval in last.events if approval.event == name]
            sent = [approval for approval in execution.sent_events if approval.event == name]
            assert received == sent[: len(received)], "events are lost, repeated or out of order"

    check_undos(execution)


def check_undos(execution: Execution) -> None:
    """Judge the undos by what the bodies have seen of their blocks. By now, a task that had failed is cancelled."""
    history = execution.history
    undone_at = {event.block_id: position for position, event in enumerate(history) if isinstance(event, Undo)}
    works = [(position, event) for position, event in enumerate(history) if isinstance(event, Work)]
    runs = [run for runs in execution.runs.values() for run in runs]
    left_ids = {block_id for run in runs for block_id, block in run.blocks.items() if block.is_left}
    used_ids = {block_id for _, work in works for block_id in work.blocks}
    never = len(history)

    for block_id, block in {block_id: block for run in runs for block_id, block in run.blocks.items()}.items():
        has_not_begun = block.precedes_step and block_id not in used_ids
        if block_id in left_ids or (has_not_begun and block.has_own_name):
            assert block_id not in undone_at, f"{block_id} is undone, but owes nothing"
        elif not has_not_begun:
            assert block_id in undone_at, f"{block_id} is never undone"

        if block_id in undone_at:
            is_first = all(undone_at[block_id] < undone_at.get(outer_id, never) for outer_id in block.outer_ids)
            assert is_first, f"{block_id} is undone after a block around it"

    for position, work in works:
        for block_id in (*work.blocks, *work.handling_blocks):
            assert position < undone_at.get(block_id, never), f"the undo of {block_id} has overtaken {work}"
        for block_id in work.handled_blocks:
            assert undone_at.get(block_id, never) < position, f"{work} has overtaken the undo of {block_id}"

    # Only the step that has revoked its task may be repeated, if it was cut off.
    own_works = [work for _, work in works if work.owner == "main"]
    after_revocation = [*itertools.dropwhile(lambda work: not work.revokes, own_works)]
    assert len(set(after_revocation)) <= 1, "a step begins after the cancellation"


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
    if program.edit.kind != "remove" or not may_stop:  # a removal stops the task only if the step was in a handler
        assert edited.is_rolled_back == may_stop
    old_visits = visits if edited.is_rolled_back else past_visits
    old_effects = [] if program.edit.kind == "add" else [("old", visit) for visit in old_visits]
    new_effects = [] if program.edit.kind == "remove" else [("new", visit) for visit in visits[len(old_visits) :]]
    assert edited.edit_effects == old_effects + new_effects
