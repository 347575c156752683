"""The argument check, keys and annotations of a task behind a decorator."""

from functools import wraps
from pathlib import Path

import pytest

from celeriac import Celeriac, Task, group, uuid
from celeriac.exceptions import CeleriacError
from celeriac.testing import Sandbox

URL = "https://example.org/a"
FOLDER = Path("exports")


@pytest.fixture
def app():
    with Celeriac(uuid(), set_as_current=False) as app:
        yield app


@pytest.fixture(autouse=True)
def sandbox(app):
    with Sandbox(app) as sandbox:
        yield sandbox


def export(folder: Path, url: str, retries: int = 3):
    return [isinstance(folder, Path), url]


def supplying(function, *supplied):
    return wraps(function)(lambda *args, **kwargs: function(*supplied, *args, **kwargs))


def keeping_task(function):
    return wraps(function)(lambda task, *args, **kwargs: function(*args, **kwargs))


class WithFolder(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(FOLDER, *args, **kwargs)


SUPPLIERS = {
    "decorator": lambda app: app.task(supplying(export, FOLDER)),
    "unchecked": lambda app: app.task(supplying(export, FOLDER), typing=False),
    "bound": lambda app: app.task(keeping_task(supplying(export, FOLDER)), bind=True),
    "class": lambda app: app.task(export, base=WithFolder),
}
WAYS = {
    "delay": lambda task, *args: task.delay(*args).get(),
    "send_task": lambda task, *args: task.app.send_task(task.name, args).get(),
    "group": lambda task, *args: group(task.s(*args), task.s(*args)).delay().get()[0],
    "starmap": lambda task, *args: task.starmap([args]).delay().get()[0],
    "later step": lambda task, *args: (task.app.task(name="first")(lambda: 1).s() | task.si(*args)).delay().get(),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("supplier", SUPPLIERS)
def test_a_shifted_call_is_refused_and_its_advice_works(app, supplier, way):
    task = SUPPLIERS[supplier](app)
    for args in [(URL,), (URL, 5)]:
        with pytest.raises(CeleriacError if way == "later step" else TypeError, match="by keyword"):
            WAYS[way](task, *args)
    assert task.delay(url=URL).get() == [True, URL]


def test_a_shifted_schedule_is_refused(app):
    task = SUPPLIERS["decorator"](app)
    with pytest.raises(ValueError, match="by keyword"):
        app.schedules.add("nightly", task=task.name, schedule=60, args=[URL, 5])


def test_a_value_that_the_wrapper_takes_does_not_get_the_first_annotation(app):
    task = app.task(wraps(export)(lambda tenant, *args: [tenant, export(*args)]), typing=False)
    with pytest.raises(TypeError, match="by keyword"):
        task.delay("acme", "exports", URL)


@pytest.mark.parametrize("way", WAYS)
def test_a_decorator_that_passes_arguments_on_keeps_positions_and_types(app, way):
    def save(folder: Path, name: str, mode: str = "w"):
        return export(folder, name)

    task = app.task(supplying(save))
    for args in [(FOLDER, URL), ("exports", URL), ("exports", 7)]:
        assert WAYS[way](task, *args) == [True, args[1]]


class WithHook(Task):
    typing = False

    def before_start(self, task_id, args, kwargs):
        pass


KEYS = {
    "order": {"ordered_by": "url"},
    "limit": {"max_concurrency": 1, "limit_by": "url"},
    "unique": {"unique_for": 60, "unique_by": "url"},
}


@pytest.mark.parametrize("key", KEYS)
@pytest.mark.parametrize("base", [Task, WithHook])
def test_a_wrapper_that_an_agent_adds_later_leaves_keys_as_they_are(app, base, key):
    task = app.task(export, base=base, **KEYS[key])
    app.finalize()
    task.run = supplying(task.run)

    first = task.delay(FOLDER, URL)
    second = task.delay(FOLDER, URL)

    assert (first.id == second.id) == (key == "unique")
    assert first.get() == second.get() == [True, URL]


@pytest.mark.parametrize("was_sent", [False, True])
def test_a_wrapper_that_an_agent_adds_later_masks_all_positional_values(app, sandbox, was_sent):
    task = app.task(lambda session, user, password=None: None, name="login")
    app.conf.task_hidden_arguments = ["password"]
    app.finalize()
    if was_sent:
        task.delay("session", "ann")
    task.run = supplying(task.run, "session")

    task.delay("ann", "hunter2")

    assert b"hunter2" not in sandbox.sent[-1].message.headers


def test_a_decorated_task_is_still_checked(app):
    task = app.task(supplying(export))
    with pytest.raises(TypeError, match="missing a required argument"):
        task.delay(FOLDER)
    with pytest.raises(TypeError, match="unexpected keyword"):
        task.delay(folder=FOLDER, uri=URL)


def test_a_wrapper_that_lists_its_parameters_is_called_by_position(app):
    task = app.task(wraps(export)(lambda url, retries: export(FOLDER, url, retries)))
    assert task.delay(URL, 5).get() == [True, URL]


@pytest.mark.parametrize("pydantic", [False, True])
def test_a_wrapper_that_keeps_the_task_shifts_neither_types_nor_keys(app, pydantic):
    task = app.task(keeping_task(export), bind=True, unique_for=60, unique_by="url", pydantic=pydantic)
    first = task.delay(FOLDER, URL, 1)
    assert task.delay(folder=FOLDER, url=URL).id == first.id
    assert first.get() == [True, URL]
    assert task.delay(FOLDER, "other", 1).get() == [True, "other"]


def test_a_wrapper_may_pass_the_task_on_under_another_name(app):
    def bound(self, folder: Path, url: str = URL):
        return export(folder, url)

    task = app.task(wraps(bound)(lambda task, *args: bound(task, *args, url=URL)), bind=True)
    assert task.delay("exports").get() == [True, URL]


@pytest.mark.parametrize("login", [lambda user, password: None, lambda job, user, password: None])
def test_an_argument_is_hidden_whether_or_not_the_wrapper_keeps_the_task(app, sandbox, login):
    app.conf.task_hidden_arguments = ["password"]
    app.task(wraps(login)(lambda task, *args: None), bind=True).delay("ann", "hunter2")
    assert b"hunter2" not in sandbox.sent[0].message.headers


@pytest.mark.parametrize("annotation", [{}, {"ctx": Task}])
def test_a_parameter_that_is_not_annotated_otherwise_is_taken_to_get_the_task(app, annotation):
    def bound(ctx, folder: Path, url: str = ""):
        return export(folder, url)

    bound.__annotations__.update(annotation)
    task = app.task(wraps(bound)(lambda self, *args: bound(self, *args)), bind=True, fair_by="url")  # noqa: PLW0108 - a wrapper
    assert task.delay("exports", URL).get() == [True, URL]


def test_a_wrapper_that_keeps_the_task_from_an_unannotated_parameter_shifts_no_type(app):
    def save(url, folder: Path):
        return export(folder, url)

    task = app.task(keeping_task(save), bind=True)
    with pytest.raises(TypeError, match="by keyword"):
        task.delay(URL, "exports")
    assert task.delay(url=URL, folder="exports").get() == [True, URL]
    assert app.task(keeping_task(lambda url: url), bind=True).delay(URL).get() == URL
