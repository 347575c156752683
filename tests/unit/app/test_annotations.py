"""What the settings put on tasks."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac.exceptions import ImproperlyConfigured, UnknownOption


@pytest.fixture
def tasks(app):
    """Two that are like each other."""
    return [app.task(lambda x: x + 1, name=name) for name in ("one", "other")]


def test_a_mapping_names_tasks_and_a_star_means_all(app, tasks):
    one, other = tasks
    app.conf.task_annotations = {"*": {"priority": 3, "max_retries": 7}, "one": {"priority": 5}}
    one.delay(1), other.delay(1)
    assert (one.priority, one.max_retries) == (5, 7)
    assert (other.priority, other.max_retries) == (3, 7)


def test_options_of_the_settings_win_over_those_of_the_code_and_hold_for_calls(app, peek):
    task = app.task(lambda: None, name="t", queue="code", serializer="json")
    app.conf.task_annotations = {"t": {"queue": "settings"}}
    task.delay()
    assert [message.task for message in peek(app, "settings")] == ["t"]


def test_a_function_becomes_a_hook_of_the_task(app, drain, tasks):
    seen = []

    def on_success(self, retval, task_id, args, kwargs):
        seen.append((self.name, retval))

    app.conf.task_annotations = {"*": {"on_success": on_success}}
    for task in tasks:
        task.delay(1)
    drain(app)
    assert seen == [("one", 2), ("other", 2)]


def test_an_at_sign_decorates_the_method_that_is_there(app, drain, tasks):
    def twice(run):
        return lambda *args: 2 * run(*args)

    app.conf.task_annotations = {"one": {"@run": twice}}
    results = [task.delay(1) for task in tasks]
    drain(app)
    assert [result.get(timeout=1) for result in results] == [4, 2]


def test_objects_and_lists_of_them_are_asked_for_each_task(app, tasks):
    class Slower:
        def annotate_any(self):
            return {"default_retry_delay": 9}

        def annotate(self, task):
            return {"time_limit": 60} if task.name == "one" else None

    app.conf.task_annotations = [Slower, {"other": {"time_limit": 5}}]
    limits = [(task._celeriac.policy.time_limit_s, task.default_retry_delay) for task in tasks]
    assert limits == [(60, 9), (5, 9)]


def test_automatic_retries_can_be_given_by_the_settings(app, drain):
    @app.task(name="flaky", bind=True)
    def flaky(self):
        if self.request.retries < 2:
            raise OSError
        return self.request.retries

    app.conf.task_annotations = {"flaky": {"autoretry_for": (OSError,), "default_retry_delay": 0}}
    result = flaky.delay()
    drain(app)
    assert result.get(timeout=1) == 2


def test_the_configuration_is_not_read_before_a_task_is_used():
    def configuration():
        raise AssertionError

    app = Celeriac("lazy", set_as_current=False)
    app.conf.reload(configuration)
    app.task(lambda: None, name="t")


@pytest.mark.parametrize(
    ("wrong", "error", "words"),
    [
        ({"one": {"max_retires": 1}}, UnknownOption, "max_retries"),
        ({"one": {"max_retries": 1, "name": "x"}}, ImproperlyConfigured, "'name'"),
        ({"one": {"@nothing": id}}, ImproperlyConfigured, "decorator"),
        ([7], ImproperlyConfigured, "task_annotations"),
        ({"one": {"time_limit": "5"}}, TypeError, "task one: time_limit"),
    ],
)
def test_an_invalid_annotation_raises_at_the_first_use(app, tasks, wrong, error, words):
    app.conf.task_annotations = wrong
    with pytest.raises(error, match=words):
        tasks[0].delay(1)
