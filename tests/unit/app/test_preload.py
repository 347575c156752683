"""The task option `preload` without a worker's processes, and the refusal of FastAPI's dependencies."""

import asyncio
import functools
import subprocess
import sys
from contextlib import asynccontextmanager, contextmanager

import pytest

from celeriac import Task
from celeriac._core.execution.preloads import preloads
from celeriac.exceptions import CeleriacError
from celeriac.testing import Sandbox
from celeriac.testing.worker import start_worker
from support.waiting import eventually, limit_s

WAIT_S = limit_s(10)


@pytest.fixture(autouse=True)
def unloaded():
    yield
    preloads.unload()


class Resource:
    """The forms of a preload, which all note what they do."""

    def __init__(self):
        self.events = []
        self.loop = None

    def function(self):
        self.events.append("enter")

    async def coroutine(self):
        self.loop = asyncio.get_running_loop()
        self.events.append("enter")

    @contextmanager
    def manager(self):
        self.function()
        yield
        self.events.append("leave")

    @asynccontextmanager
    async def async_manager(self):
        await self.coroutine()
        yield
        assert asyncio.get_running_loop() is self.loop
        self.events.append("leave")

    @property
    def manager_class(resource):  # noqa: N805 - the class has its own `self`
        class Manager:
            def __enter__(self):
                resource.function()

            def __exit__(self, *_):
                resource.events.append("leave")

        return Manager

    def client(self):
        """An ordinary function, whose result happens to be a context manager."""
        self.function()
        return self.manager_class()


@contextmanager
def eager(app):
    app.conf.task_always_eager = True
    yield
    preloads.unload()  # as the end of the process does


@pytest.mark.slow
@pytest.mark.parametrize("in_a_coroutine", [False, True])
@pytest.mark.parametrize("mode", [eager, Sandbox, start_worker])
@pytest.mark.parametrize("form", ["function", "coroutine", "client", "manager", "async_manager", "manager_class"])
def test_a_preload_is_called_once_before_the_hooks_and_on_the_loop_of_the_tasks(app, form, mode, in_a_coroutine):
    resource = Resource()
    preload = getattr(resource, form)

    class Hooked(Task):
        def before_start(self, *_):
            assert resource.events

    @app.task(preload=preload, base=Hooked)
    async def use():
        assert resource.loop in (None, asyncio.get_running_loop())
        return list(resource.events)

    @app.task(preload=preload)
    def also():
        return list(resource.events)

    def call_all():
        return [task.delay().get(WAIT_S) for task in (use, also, use)]

    async def call_all_on_a_loop():
        with mode(app):
            return call_all()

    if in_a_coroutine:
        seen = asyncio.run(call_all_on_a_loop())
    else:
        with mode(app):
            seen = call_all()
    assert seen == [["enter"]] * 3
    assert resource.events == (["enter", "leave"] if "manager" in form else ["enter"])


def test_eager_coroutines_that_await_each_other_share_the_loop_of_their_preload(app):
    app.conf.task_always_eager = True
    resource = Resource()

    @app.task(preload=resource.async_manager)
    async def descend(depth):
        assert resource.loop is asyncio.get_running_loop()
        return depth and (await descend.adelay(depth - 1)).result + 1

    assert descend.delay(2).get() == 2


@pytest.mark.parametrize("form", ["manager", "async_manager"])
def test_the_sandbox_preloads_for_batches_chunks_and_tasks_that_wait(app, form):
    resource = Resource()
    preload = getattr(resource, form)

    @app.batch_task(size=3, wait=1, preload=preload)
    async def number(items):
        assert resource.loop in (None, asyncio.get_running_loop())
        return [f"{at}{item}" for at, item in enumerate(items)]

    @app.task(preload=preload)
    def last_event(_):
        return resource.events[-1]

    @app.task(preload=preload)
    async def outer():
        return await (await last_event.adelay(0)).aget()

    with Sandbox(app):
        assert [result.get() for result in [number.delay(item) for item in "abc"]] == ["0a", "1b", "2c"]
    with Sandbox(app):
        assert last_event.chunks([(1,), (2,)], 2).delay().get() == [["enter", "enter"]]
    with Sandbox(app):
        assert outer.delay().get() == "enter"
    assert resource.events == ["enter", "leave"] * 3


def test_a_test_can_replace_a_preload(app, monkeypatch):
    real = Resource()
    fake = Resource()
    task = app.task(name="use", preload=real.manager)(lambda: None)
    with Sandbox(app), monkeypatch.context() as patch:
        patch.setattr(task, "preload", fake.manager)
        task.delay().get()
    assert (real.events, fake.events) == ([], ["enter", "leave"])
    task.apply()
    assert real.events == ["enter"]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_preload_that_fails_in_a_run_fails_that_run_and_is_called_again(app, is_async):
    errors = [OSError("not yet")]

    def load():
        if errors:
            raise errors.pop()

    @asynccontextmanager
    async def connect():
        yield load()

    task = app.task(name="use", preload=connect if is_async else load)(lambda: "ran")
    assert [repr(task.apply().result) for _ in range(2)] == ["OSError('not yet')", "'ran'"]


def test_a_preload_that_ends_with_an_error_is_logged_and_entered_again(app, caplog):
    entered = []

    @asynccontextmanager
    async def connect():
        entered.append(asyncio.current_task())
        try:
            yield
        finally:
            raise OSError("the connection broke")

    task = app.task(name="use", preload=connect)(lambda: len(entered))
    assert task.apply().get() == 1
    entered[0].get_loop().call_soon_threadsafe(entered[0].cancel)  # as a task group does when a member fails
    eventually(entered[0].done)
    assert "the connection broke" in caplog.text
    assert task.apply().get() == 2


def test_a_test_worker_raises_the_error_of_a_preload(app):
    app.task(name="use", preload=lambda: 1 / 0)(lambda: None)
    with pytest.raises(CeleriacError, match="of task use raised ZeroDivisionError"), start_worker(app):
        pass


def test_a_preload_may_run_its_own_task_to_warm_up(app):
    runs = []
    task = app.task(name="use", preload=lambda: task.apply(["warm"]))(lambda text: runs.extend([text]))
    task.apply(["real"]).get()
    assert runs == ["warm", "real"]


@pytest.mark.slow
def test_an_eager_preload_is_left_when_the_program_ends():
    program = """
import contextlib, celeriac

@contextlib.asynccontextmanager
async def connect():
    yield
    print("left")

celeriac.Celeriac(broker="memory://").task(name="use", preload=connect)(lambda: print("ran")).apply()
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=WAIT_S) == "ran\nleft\n"


def test_preload_is_read_from_options_and_never_from_a_class(app):
    class Legacy(Task):
        def preload(self):
            raise AssertionError("this method is the application's own")

        def run(self):
            return None

    registered = Resource()
    annotated = Resource()
    app.conf.task_annotations = {"annotated": {"preload": lambda: annotated.function()}}  # noqa: PLW0108 - not a method
    app.register_task(Legacy(), name="legacy").apply().get()
    app.task(name="derived", base=Legacy)(lambda: None).apply().get()
    app.register_task(Legacy(), name="registered", preload=registered.function).apply().get()
    app.task(name="annotated")(lambda: None).apply().get()
    assert registered.events == annotated.events == ["enter"]


def generator():
    yield


async def async_generator():
    yield


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        ("jobs.model", "is not a function"),
        (generator, "@contextlib.contextmanager"),
        (async_generator, "@contextlib.asynccontextmanager"),
        (functools.cache(contextmanager(generator)), "remove the cache"),
        (lambda _app: None, "needs arguments"),
        (contextmanager(generator)(), "do not call it"),
    ],
)
def test_a_preload_that_cannot_be_called_is_refused(app, value, advice):
    with pytest.raises(TypeError, match=f"task use: preload=.*{advice}"):
        app.task(name="use", preload=value)(lambda: None)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"bind": True}, {"pydantic": True}])
@pytest.mark.parametrize("name", ["Depends", "Security"])
def test_a_dependency_of_fastapi_is_refused_with_advice(app, name, options):
    marker = getattr(pytest.importorskip("fastapi"), name)(generator)

    def report(first, *, session=marker):
        return session

    with pytest.raises(TypeError, match=r"task report: the parameter session defaults to Depends.*preload="):
        app.task(name="report", **options)(report)


def test_a_decorator_may_inject_a_dependency(app):
    marker = pytest.importorskip("fastapi").Depends(generator)

    def report(session=marker):
        return session

    injected = functools.wraps(report)(lambda: report("injected"))
    assert app.task(injected).apply().get() == "injected"
