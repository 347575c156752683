"""Failed members of a chord are retried on real workers."""

from __future__ import annotations

import pytest

from celeriac.canvas import chord
from celeriac.exceptions import ChordError
from support.waiting import WAIT_S, eventually
from support.workers import lines
from support.workflows import on_stores

pytestmark = pytest.mark.slow

SIZE = 520
"""More than one step of a retry, and enough for the node to count in batches."""


@pytest.mark.never_rerun
@on_stores
@pytest.mark.parametrize(
    "pool", ["prefork", *(pytest.param(name, marks=pytest.mark.proof) for name in ("threads", "asyncio"))]
)
def test_members_that_raised_or_were_killed_are_retried_and_the_body_runs_once(flows, folder, start, pool):
    start("-c", "2", "-P", pool)
    members = [flows.until_fixed.s(number, number == 7 and pool == "prefork") for number in range(SIZE)]
    result = chord(members, flows.keep.s().on_error(flows.refund.s(1))).delay()
    with pytest.raises(ChordError):
        result.get(timeout=WAIT_S, follow_parents=False)
    ids, failures = [member.id for member in result.parent.results], flows.app.operations.failures
    eventually(lambda: failures.retrying(ids).preview().count == SIZE)
    (folder / "fixed").touch()
    report = failures.retry(ids)
    assert [count for text, count in report.warnings.items() if "error callbacks" in text] == [SIZE]
    assert result.get(timeout=WAIT_S) == [list(range(SIZE))]
    assert sorted(map(int, lines(folder / "succeeded"))) == list(range(SIZE))
    assert [len(lines(folder / name)) for name in ("kept", "refunds")] == [1, 1]
