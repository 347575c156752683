"""Chords on real workers."""

from __future__ import annotations

import pytest

from celeriac.canvas import chain, chord, group
from celeriac.exceptions import ChordError, TaskRevokedError, WorkerLostError
from support.scenarios import chords
from support.waiting import WAIT_S
from support.workflows import on_stores


@pytest.mark.proof_variants("sqlite")
@on_stores
def test_chained_and_nested_chords_complete(flows, start):
    start()
    line = chain(flows.add.s(1, 1), group(flows.add.s(1), flows.later.s()), flows.total.s(), flows.mul.s(10)).delay()
    deep = chord([chord([flows.add.s(1, 1), flows.die_once.s(2, "tries")], flows.total.s()), flows.add.s(1, 1)])
    deep = deep(flows.total.s())
    many = chord(flows.add.starmap([(i, i), (i, 1)]) for i in range(20))(flows.keep.s())
    assert line.get(timeout=WAIT_S) == 60
    assert deep.get(timeout=WAIT_S) == 6
    assert many.get(timeout=WAIT_S) == [[[2 * i, i + 1] for i in range(20)]]


@pytest.mark.never_rerun
def test_a_header_task_that_is_killed_again_and_again_or_revoked_fails_the_chord(flows, start):
    dying = chord([flows.add.s(1, 1), flows.die.s()])(flows.total.s())
    revoked = chord([flows.add.s(1, 1), flows.add.s(1, 1) | flows.add.s(1)])(flows.total.s())
    revoked.parent.results[1].parent.revoke()
    start()
    for result, reason in ((dying, WorkerLostError), (revoked, TaskRevokedError)):
        with pytest.raises(ChordError, match=reason.__name__):
            result.get(timeout=WAIT_S, follow_parents=False)
        with pytest.raises(reason):
            result.get(timeout=WAIT_S)


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.timeout(240)
@on_stores
def test_chords_whose_workers_are_killed_fire_once_each(flows, start, folder):
    chords.every_chord_fires_once(flows, start, folder, chords=60, width=10, kills=6)
