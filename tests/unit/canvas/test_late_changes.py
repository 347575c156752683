"""Changes of a signature after it was put in a workflow. `tests/shim` compares where they apply with Celery."""

import json

import pytest

from celeriac.canvas import Signature, chain, chord, group, signature
from celeriac.exceptions import EncodeError


def job(*args):
    return signature("job", args)


WORKFLOWS = {
    "group": lambda part: group(job(1) | job(2), part, job(3)),
    "chain": lambda part: chain(group(job(1), job(2)), job(3), part),
    "header": lambda part: job(1) | job(2) | group(job(3), part) | job(4),
    "group of one": lambda part: job(1) | group([part]),
    "body": lambda part: chord(map(job, range(3)), part),
    "changed group": lambda part: group(job(1), part).skew().set(link_error=job("outer")),
    "changed chain": lambda part: (job(1) | part).on_error(job("outer")),
    "callback": lambda part: job(1).set(link=[job(2), part]),
    "callback of a part": lambda part: group(job(1), job(2).on_error(part)),
}
CHANGES = {
    "link": lambda part: part.link(job("next")).link(job("last")),
    "link_error": lambda part: part.link_error(job("inner")),
    "set": lambda part: part.set(queue="late", immutable=True),
    "removal": lambda part: part.options.pop("priority"),
    "arguments": lambda part: part.update(args=(7,), kwargs={"key": 8}),
    "freeze": lambda part: part.freeze("id"),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("shape", WORKFLOWS)
def test_a_late_change_equals_an_early_one(shape, change):
    early = job().set(priority=1)
    late = early.clone()
    workflow = WORKFLOWS[shape](late)
    CHANGES[change](early)
    CHANGES[change](late)
    assert workflow == WORKFLOWS[shape](early)
    assert late == early


def test_the_latest_change_wins_and_a_clone_gets_none():
    member = job()
    workflow = group(member, member.clone())
    clone = workflow.clone()
    part = workflow.tasks[0].set(queue="a", priority=1)
    member.set(queue="b")
    assert part.options == {"queue": "b", "priority": 1}
    member.set(queue="c")
    part.set(queue="d")
    assert workflow == group(job().set(queue="d", priority=1), job())
    assert clone == group(job(), job())


def test_a_new_option_of_a_nested_workflow_replaces_its_old_one():
    inner = group(job(1), job(2)).set(queue="old")
    workflow = group(inner, job(3))
    inner.set(queue="new")
    workflow.freeze()
    assert [member.options.get("queue") for member in workflow.tasks] == ["new", "new", None]


def test_each_use_of_a_signature_has_its_own_id(tasks):
    member = tasks.add.s(1, 2)
    workflow = group(member, member)
    member.set(priority=1)
    results = [*workflow.delay().results, *workflow.delay().results, *workflow.freeze().results]
    assert len({result.id for result in results}) == 6
    assert member.id is None


def test_a_frozen_workflow_keeps_its_ids_and_stamps():
    last = job(2)
    workflow = (job(1) | last).stamp(outer=1)
    result = workflow.freeze()
    last.stamp(inner=2).freeze()
    assert workflow.id == result.id
    assert sorted(workflow.tasks[1].options["stamped_headers"]) == ["inner", "outer"]


def test_a_signature_that_is_its_own_callback_is_refused(tasks):
    first = tasks.keep.s()
    first.link(first)
    with pytest.raises(EncodeError, match="nested too deeply"):
        first.delay()


def test_tasks_can_be_removed_from_a_nested_workflow():
    inner = group(job(1), job(2))
    workflow = group(inner, job(3))
    del inner.tasks[1]
    assert workflow == group(group(job(1)), job(3))


def test_a_signature_holds_the_objects_that_it_was_given():
    members = [job(1), job(2)]
    other = job(3)
    assert group(members).tasks is members
    assert chord(members, other).body is other
    assert job().on_error(other).options["link_error"][0] is other
    (job() | other).freeze("last")
    assert other.id == "last"


REPEATS = {
    "chain": lambda part: part | part,
    "group": lambda part: group([part] * 3),
    "chord": lambda part: group(part, part) | part,
    "nested": lambda part: part | chord([part | part, part], part | part),
    "one group twice": lambda part: chain([group(part, part)] * 2, priority=1),
    "one dictionary twice": lambda part: chain([dict(part)] * 2, priority=1),
    "callback": lambda part: (part.clone() | part).set(link=part),
}


@pytest.mark.parametrize("build", REPEATS.values(), ids=REPEATS)
def test_freezing_gives_each_use_of_a_signature_its_own_id(app, drain, build):
    ids = []

    @app.task(bind=True)
    def note(self):
        ids.append(self.request.id)

    workflow = build(note.si())
    workflow.delay()
    drain(app)
    calls = len(ids)
    assert workflow.freeze().as_tuple() == workflow.delay().as_tuple()
    drain(app)
    assert len(set(ids)) == len(ids) == 2 * calls


def test_each_use_of_a_member_has_its_own_countdown_and_callbacks():
    assert [member.options["countdown"] for member in group([job()] * 3).skew().tasks] == [1, 2, 3]
    workflow = group([job()] * 2)
    workflow.link(job("once"))
    assert ["link" in member.options for member in workflow.tasks] == [True, False]


@pytest.mark.parametrize(("collect", "method"), [(list, "delay"), (iter, "delay"), (list, "freeze")])
def test_a_chord_completes_although_its_members_share_a_frozen_step(tasks, drain, collect, method):
    double = tasks.mul.s(2)
    members = [tasks.add.s(number, 0) | double for number in (1, 2)]
    members[0].freeze()
    workflow = chord(collect(members), tasks.add.s([0]))
    result = getattr(workflow, method)()
    if method == "freeze":
        workflow.delay()
    drain(tasks.app)
    assert result.get(timeout=1) == [2, 4, 0]
    assert result.parent.get(timeout=1) == [2, 4]


def test_changes_after_freezing_apply_and_keep_the_ids(tasks, drain):
    workflow = chord([tasks.add.s(1, 1)], tasks.add.s([0]))
    result = workflow.freeze()
    workflow.tasks[0].args = (2, 2)
    workflow.tasks.append(tasks.add.s(3, 3))
    workflow.body.args = ([1],)
    workflow.delay()
    drain(tasks.app)
    assert result.get(timeout=1) == [4, 6, 1]
    assert result.parent.results[0].get(timeout=1) == 4


@pytest.mark.parametrize("read", [signature, Signature])
def test_a_workflow_from_json_holds_signatures(read):
    workflow = read(json.loads(json.dumps(chord(map(job, range(2)), job().on_error(job("failed"))))))
    assert [member.args for member in workflow.tasks] == [(0,), (1,)]
    assert workflow.body.options["link_error"][0].args == ("failed",)
