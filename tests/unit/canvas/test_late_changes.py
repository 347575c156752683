"""Changes of a signature after it was put in a workflow. `tests/shim` compares where they apply with Celery."""

import pytest

from celeriac.canvas import chain, chord, group, signature
from celeriac.exceptions import NoEffectWarning


def job(*args):
    return signature("job", args)


WORKFLOWS = {
    "group": lambda part: group(job(1) | job(2), part, job(3)),
    "chain": lambda part: chain(group(job(1), job(2)), job(3), part),
    "header": lambda part: job(1) | job(2) | group(job(3), part) | job(4),
    "group of one": lambda part: job(1) | group([part]) | job(2),
    "body": lambda part: chord(map(job, range(3)), part),
    "changed group": lambda part: group(job(1), part).skew().on_error(job("outer")),
    "changed chain": lambda part: (job(1) | part).on_error(job("outer")),
    "callback": lambda part: job(1).set(link=[job(2), part]),
    "callback of a part": lambda part: group(job(1), job(2)).tasks[1].on_error(part).container,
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


def test_a_callback_that_contains_its_task_is_a_copy():
    first = job(1)
    first.link(first)
    first.link_error(first | job(2))
    expected = first.clone().set(queue="q")
    assert first.set(queue="q") == expected


def test_removing_tasks_from_a_nested_workflow_warns():
    inner = group(job(1), job(2))
    workflow = group(inner, job(3))
    inner.kwargs["tasks"] = [job(1)]
    with pytest.warns(NoEffectWarning, match="adding or removing tasks"):
        assert workflow == group(group(job(1), job(2)), job(3))


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("option", ["link", "link_error"])
@pytest.mark.parametrize("is_copy", [False, True])
def test_the_callbacks_in_the_options_are_signatures_whose_changes_apply(option, change, is_copy):
    expected = job().set(priority=1)
    original = job(1).set(**{option: [job(2), expected.clone()]})
    call = original.clone() if is_copy else original
    workflow = group(call, job(3))

    CHANGES[change](expected)
    CHANGES[change](call.options[option][1])

    assert workflow.tasks[0].options[option] == [job(2), expected]
    assert call.options[option][1] is call.options[option][1]
    assert (original != call) is is_copy


def test_a_walk_along_the_links_changes_each_of_them():
    first = job(1).set(link=job(2).set(link=job(3))).clone()
    for call in first.flatten_links():
        call.set(queue="late")
    assert [call.options["queue"] for call in first.clone().flatten_links()] == ["late"] * 3
