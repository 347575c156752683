"""Which facts are a difference from Celery, and which differences and excuses fail the comparison."""

import pytest

from shim.comparison.differences import Difference, area_of, compare
from shim.comparison.excuses import EXCUSES, Excuse, find_faults, parse_excuses


def lines(theirs, ours):
    return [str(difference) for difference in compare(theirs, ours)]


def plain(path, value):
    return {("has", path): True, ("type", path): type(value).__name__, ("value", path): repr(value)}


def takes(*named, takes_any=False):
    return {"named": list(named), "takes_any": takes_any}


def faults(text, *labels):
    differences = [Difference(*label.split(" ", 1), "") for label in labels]
    return find_faults(differences, parse_excuses(text))


@pytest.mark.parametrize(
    ("question", "theirs", "ours", "expected"),
    [
        ("has", True, True, []),
        ("has", True, "AttributeError", ["absent app.x # AttributeError"]),
        ("has", "AttributeError", True, ["extra app.x"]),
        ("has", "AttributeError", "KeyError", []),
        ("patch", True, "no deleter", ["patch app.x # no deleter"]),
        ("patch", "no deleter", True, []),
        ("protocol", True, "TypeError", ["protocol app.x # TypeError"]),
        ("protocol", "TypeError", True, []),
        ("type", "mapping", "callable", ["value app.x # mapping -> callable"]),
        ("type", "mapping", "object", ["value app.x # mapping -> object"]),
        ("type", "object", "mapping", []),
        ("type", "object", "callable", []),
        ("type", "callable", "object", []),
        ("keys", ["a", "b"], ["b", "c"], ["value app.x[a] # the key is missing"]),
        ("call", takes("a", "b", "c"), takes("b"), ["call app.x # a c"]),
        ("call", takes("a", "b"), takes("b", "a", "c"), []),
        ("call", takes("a"), takes(takes_any=True), []),
        ("heard", ["app.a", "app.b"], ["app.b", "app.c"], ["unheard app.a"]),
    ],
)
def test_two_answers_differ_if_a_program_for_celery_would_notice(question, theirs, ours, expected):
    assert lines({(question, "app.x"): theirs}, {(question, "app.x"): ours}) == expected


@pytest.mark.parametrize("ours", [5, None])
def test_another_value_is_one_difference_whether_or_not_its_type_differs(ours):
    assert lines(plain("app.x", 4), plain("app.x", ours)) == [f"value app.x # 4 -> {ours}"]


def test_what_lies_below_an_absent_name_is_not_counted_again():
    theirs = {("has", "app.log"): True, **plain("app.log.level", 3)}
    assert lines(theirs, {("has", "app.log"): "gone"}) == ["absent app.log # gone"]


def test_a_module_that_only_celery_cannot_import_is_no_difference():
    key = ("has", "module:celery.backends.s3")
    assert lines({key: "ImportError"}, {key: True}) == []


def test_the_shortest_path_stands_for_a_difference_that_several_objects_show():
    theirs = plain("chain.type.typing", 1) | plain("task.typing", 1) | plain("group.type.typing", 1)
    ours = plain("chain.type.typing", 2) | plain("task.typing", 2) | plain("group.type.typing", 3)
    assert lines(theirs, ours) == ["value group.type.typing # 1 -> 3", "value task.typing # 1 -> 2"]


@pytest.mark.parametrize(
    ("errors", "count"),
    [
        ({"task.x": "add has no x", "retrying.task.x": "flaky has no x"}, 1),
        ({"chain.x": "chain has no x", "group.x": "group has no x"}, 2),
        ({"module:celery.a.x": "gone", "module:celery.b.x": "gone"}, 2),
        ({"app.x": "gone", "consumer.x": "gone"}, 2),
    ],
)
def test_an_absent_name_counts_once_for_all_tasks_but_for_each_other_class_module_and_area(errors, count):
    ours = {("has", path): error for path, error in errors.items()}
    assert len(compare(dict.fromkeys(ours, True), ours)) == count


@pytest.mark.parametrize(
    ("area", "paths"),
    [
        ("program", "app.backend.url worker.request.id setting[task_acks_late]"),
        ("worker", "worker.pool consumer.pool.info timer.stop task_received.request.id celeryd_init.instance.app"),
        ("modules", "module:celery.beat.Service import:celery.beat.copy"),
        ("private", "app._x Task._x task._x idle.request._x worker.request._x signature._x result._x"),
        (None, "app.backend._x chain._x consumer._x task_received.request._x module:celery._state.x"),
    ],
)
def test_a_path_decides_the_area(area, paths):
    assert {area_of(path) for path in paths.split()} == {area}


def test_a_private_name_is_compared_only_on_the_objects_that_programs_extend():
    ours = {("has", "app._x"): "gone", ("has", "app.backend._y"): "gone"}
    assert lines(dict.fromkeys(ours, True), ours) == ["absent app._x # gone"]


def test_an_excuse_has_the_comment_above_its_group_as_its_reason():
    text = "# One\n# reason.\nabsent a\nabsent b\n# Another.\nabsent c\n\nabsent d\n# Lost.\n## Heading\nabsent e\n"
    assert parse_excuses(text) == [
        Excuse("absent a", "One reason.", 3),
        Excuse("absent b", "One reason.", 4),
        Excuse("absent c", "Another.", 6),
        Excuse("absent d", "", 8),
        Excuse("absent e", "", 11),
    ]


@pytest.mark.parametrize(
    ("pattern", "is_covered"),
    [
        ("value reply stats[pool]", True),
        ("value reply *[pool]", True),
        ("* reply stats*", True),
        ("value reply stats", False),
        ("value reply.stats[pool]", False),
        ("absent reply stats[pool]", False),
    ],
)
def test_an_excuse_matches_the_whole_kind_and_path_and_only_the_star_is_special(pattern, is_covered):
    difference = Difference("value", "reply stats[pool]", "1 -> 2")
    assert bool(Excuse(pattern, "Why.", 1).covered([difference])) is is_covered


@pytest.mark.parametrize("label", ["absent app.y", "absent app._y", "absent consumer.y", "absent module:celery.y"])
def test_a_difference_without_an_excuse_fails(label):
    assert faults("# Why.\nabsent app.x", "absent app.x", label) == [f"not excused: {label}"]


def test_an_excuse_without_a_difference_fails():
    assert faults("# Why.\nabsent app.x") == ["line 2 excuses nothing, so delete it: absent app.x"]


@pytest.mark.parametrize("above", ["#", "## Heading", ""])
def test_an_excuse_without_a_reason_fails(above):
    assert faults(f"{above}\nabsent app.x", "absent app.x") == ["line 2 needs a comment with its reason: absent app.x"]


@pytest.mark.parametrize("kind", ["call", "patch", "protocol"])
def test_parameters_patching_and_copying_cannot_be_excused_on_the_objects_that_programs_use(kind):
    labels = [f"{kind} {path}" for path in ("app.x", "app._x", "consumer.x", "module:celery.x")]
    assert faults("# Why.\n*", *labels) == [f"cannot be excused: {kind} app.x"]


def test_the_objects_that_programs_use_may_have_40_other_values_or_extra_names():
    labels = [*(f"value app.x{number}" for number in range(40)), "value consumer.x", "absent app.y", "unheard app.z"]
    assert faults("# Why.\n*", *labels) == []
    assert faults("# Why.\n*", *labels, "extra task.x") == [
        "the objects that programs use have 41 other values, and may have 40"
    ]


def test_each_recorded_excuse_has_a_reason():
    """The comparison checks this too, but only in the slow tier."""
    excuses = parse_excuses(EXCUSES.read_text())
    assert excuses
    assert [excuse.pattern for excuse in excuses if not excuse.reason] == []
