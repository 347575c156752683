"""No id gives another, and a repeated run still gets the same ids."""

import time
import uuid
from itertools import combinations

import pytest

from celeriac import Celeriac, chain, chord, group
from celeriac._core.model.ids import created_at, new_id
from celeriac._core.model.workflows.derived_ids import DerivedIds, block_of, id_at, ids_before, position_of
from celeriac.beat.store import ScheduleStore
from celeriac.testing import start_worker
from support.waiting import eventually, limit_s

pytestmark = pytest.mark.slow

WAIT_S = limit_s(20)


def make_app(url):
    app = Celeriac("ids", broker=url, set_as_current=False)
    app.seen = []

    @app.task(name="note", bind=True, shared=False)
    def note(self, *_):
        app.seen.append(self.request.id)

    @app.task(name="fail", shared=False)
    def fail():
        raise ValueError

    @app.task(name="swap", bind=True, shared=False)
    def swap(self):
        return self.replace(note.si() | note.si())

    return app


def test_the_ids_of_a_workflow_share_only_their_block():
    with make_app(f"memory://{new_id()}") as app:
        step = app.signature("note")
        last = chain(step, step.clone()).delay()
        body = chord([step, step.clone()], step.clone()).delay()
        members = group(step, step.clone()).delay()
        for results in ((last.parent, last), (*body.parent.results, body.parent, body), (*members.results, members)):
            ids = [each.id for each in results]
            assert [position_of(each) for each in ids] == list(range(len(ids)))
            assert len({block_of(each) for each in ids}) == 1
            for one, other in combinations(ids, 2):
                assert sum(a != b for a, b in zip(one[-12:], other[-12:], strict=True)) > 3


def test_only_the_seed_gives_the_other_ids():
    generate = DerivedIds.random()
    ids = [generate() for _ in range(20_000)]
    assert sorted(ids) == ids == [id_at(block_of(ids[0]), position, generate.seed) for position in range(len(ids))]
    assert ids_before(ids[2], generate.seed, 9) == [ids[1], ids[0]]
    assert ids_before(ids[2], "another", 9) == []
    assert id_at(block_of(ids[0]), 1, "another") != ids[1]
    assert {uuid.UUID(each).version for each in ids} == {8}


def test_a_derived_id_has_about_the_time_of_its_origin():
    origin = new_id()
    assert 0 <= created_at(origin) - created_at(DerivedIds(origin, "", str)()) < 5
    assert created_at(DerivedIds.random()()) == pytest.approx(time.time(), abs=3600)
    assert created_at(DerivedIds("chosen", "", str)()) is None


def ids_made_by_a_worker(url):
    with make_app(url) as app, start_worker(app, perform_ping_check=False):
        note = app.signature("note", immutable=True)
        app.signature("note").apply_async(task_id="linked", link=note)
        app.signature("fail").apply_async(task_id="failed", link_error=note | note.clone())
        # A repeated run has the same time of sending. A later call with this id would get a replacement of its own.
        app.signature("swap").apply_async(task_id="replaced", cancel_scope="1000")
        eventually(lambda: len(app.seen) == 6, WAIT_S)
        return set(app.seen) - {"linked", "replaced"}


def test_callbacks_and_replacements_have_the_same_ids_only_with_the_same_store(tmp_path):
    first, again, other = (ids_made_by_a_worker(f"sqlite:///{tmp_path}/{name}.db") for name in "aab")
    assert len(first) == 4
    assert first == again
    assert first.isdisjoint(other)


def test_schedulers_share_a_seed_that_belongs_to_their_store(tmp_path):
    seeds = []
    for name in "aab":
        with make_app(f"sqlite:///{tmp_path}/{name}.db") as app:
            seeds.append(ScheduleStore(app).id_seed())
    assert seeds[0] == seeds[1] != seeds[2]
