"""The phase and the ending of a run: each cell of the table of which ending replaces which."""

from itertools import product

import pytest

from celeriac._features.durable.endings import EndingKind, RunPhase, RunStatus, Suspension

# A row is the later ending. The first column is a run without an ending, and the others are the earlier endings in the
# order of the rows. With "+" the later ending counts, and with "." the run stays as it was.
TABLE = {
    EndingKind.PREDICATE:           "+  . . . . . . . . . . . .",
    EndingKind.WRONG_CALL:          "+  . . . . . . . . . . . .",
    EndingKind.SUSPENSION:          "+  + . . . . . . . . . . .",
    EndingKind.CLASS_REPLAY:        "+  + . . . . . . . . . . .",
    EndingKind.DRY_RUN_END:         "+  + . . . . . . . . . . .",
    EndingKind.UNDO_ERROR:          "+  + . . . . . . . . . . .",
    EndingKind.SKIPPED_CALL:        ".  . . + . . . . . . . . .",
    EndingKind.REVOCATION:          "+  + + + + + + + + + + + .",
    EndingKind.GIVING_UP:           "+  + + + + + + + + + + + .",
    EndingKind.FAILURE:             "+  + + + + + + + + + + + .",
    EndingKind.FAILED_CANCELLATION: "+  + + + + + + + + + + + .",
    EndingKind.ABORT:               "+  + + + + + + + + + + + +",
}  # fmt: skip
CELLS = [
    pytest.param(earlier, later, sign == "+", id=f"{later.name} after {earlier.name if earlier else 'none'}")
    for later, row in TABLE.items()
    for earlier, sign in zip([None, *TABLE], row.split(), strict=True)
]


def ended_with(kind: EndingKind | None) -> RunStatus:
    status = RunStatus()
    if kind is EndingKind.SKIPPED_CALL:
        assert status.end(EndingKind.SUSPENSION, Exception("suspended"))
    if kind is not None:
        assert status.end(kind, Exception("earlier"))
    return status


def test_the_table_has_every_kind():
    assert set(TABLE) == set(EndingKind)


@pytest.mark.parametrize(("earlier", "later", "counts"), CELLS)
def test_a_later_ending_counts_only_where_the_table_says_so(earlier, later, counts):
    status = ended_with(earlier)
    earlier_ending = status.ending
    error = Exception("later")

    assert status.accepts(later) is counts
    assert status.end(later, error) is counts

    if counts:
        assert status.ends_with(later)
        assert status.ending.error is error
    else:
        assert status.ending is earlier_ending


@pytest.mark.parametrize("kind", EndingKind)
def test_only_a_suspension_and_a_revocation_wait_for_the_running_steps(kind):
    status = ended_with(kind)
    assert status.ending.has_stopped_body is (kind not in {EndingKind.SUSPENSION, EndingKind.REVOCATION})

    status.note_body_stopped()
    assert status.ending.has_stopped_body
    assert status.ends_with(kind)


@pytest.mark.parametrize("later", [EndingKind.SUSPENSION, EndingKind.REVOCATION])
def test_a_stopped_body_stays_stopped_under_a_later_ending(later):
    status = ended_with(EndingKind.PREDICATE)
    assert status.end(later, Exception())
    assert status.ending.has_stopped_body


def test_stopping_a_body_gives_its_run_no_ending():
    status = RunStatus()
    status.note_body_stopped()
    assert status.ending is None


def test_the_wait_of_a_suspension_outlasts_later_endings():
    status = RunStatus()
    first_wait = Suspension("sleep", "nap")
    status.end(EndingKind.SUSPENSION, Exception(), first_wait)

    status.end(EndingKind.SUSPENSION, Exception(), Suspension("wait_for", "approval"))
    status.end(EndingKind.FAILURE, Exception())
    assert status.ending.suspension is first_wait


@pytest.mark.parametrize("kind", EndingKind)
def test_the_wish_of_the_task_is_no_error_of_a_call(kind):
    status = ended_with(kind)
    assert status.error_of_call is (None if kind is EndingKind.PREDICATE else status.ending.error)


@pytest.mark.parametrize(("earlier", "later"), [*product(RunPhase, repeat=2)], ids=lambda phase: phase.name)
def test_a_run_only_advances_and_its_undos_and_its_end_use_up_the_ending(earlier, later):
    status = RunStatus()
    status.advance(earlier)
    status.end(EndingKind.FAILURE, Exception())

    status.advance(later)

    assert status.phase is max(earlier, later)
    assert (status.ending is None) is (later > earlier and later in {RunPhase.UNDOING, RunPhase.ENDED})
