"""Coroutine tasks whose classes have a plain `__call__`."""

from __future__ import annotations

import asyncio
import re
import types
import warnings
from contextlib import closing

import pytest

from celeriac import Celeriac, Task
from celeriac.app.call_methods import has_bridge
from celeriac.exceptions import ImproperlyConfigured
from celeriac.result import AsyncResult


class Plain(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


class PassesOn(Task):
    async def __call__(self, *args, **kwargs):
        return await super().__call__(*args, **kwargs)


class Replaces(Task):
    async def __call__(self, *args, **kwargs):
        return await self.run(*args, **kwargs)


@pytest.mark.parametrize(
    ("bases", "warns"), [((PassesOn, Plain), True), ((PassesOn,), False), ((Replaces, Plain), False)]
)
def test_a_plain_call_that_would_end_before_the_body_causes_a_warning(bases, warns):
    async def body():
        pass

    with Celeriac(broker="memory://", set_as_current=False) as app, warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        app.task(base=type("Base", bases, {}), name="mixed")(body)
        app.finalize()
    assert ["Plain.__call__ returns before the body starts" in str(one.message) for one in seen] == [True] * warns


@pytest.fixture
def app():
    with Celeriac(broker="memory://", set_as_current=False) as made:
        yield made


async def answer():
    return 42


def finish(coroutine):
    return asyncio.run(coroutine)


def finish_further_down(coroutine):
    return finish(coroutine)


def call_with_helper(self):
    return finish(self.run())


def call_with_deep_helper(self):
    return finish_further_down(self.run())


def call_with_attribute(self):
    return self.tools.complete(self.run())


def call_with_own_coroutine(self):
    async def main():
        return await self.run()

    return self.request.drive(main())


@pytest.mark.parametrize(
    ("call", "is_bridge"),
    [
        (call_with_helper, True),
        (call_with_deep_helper, False),
        (call_with_attribute, True),
        (call_with_own_coroutine, True),
        (lambda self: self.run(), False),
    ],
)
def test_which_call_is_a_bridge(app, call, is_bridge):
    base = type("Base", (Task,), {"__call__": call, "tools": types.SimpleNamespace(complete=finish)})
    assert has_bridge(app.task(base=base, shared=False)(answer)) == is_bridge


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_call_that_drops_the_coroutine_fails_the_task(app):
    class Drops(Task):
        def __call__(self):
            self.run()
            finish(asyncio.sleep(0))

    with pytest.raises(ImproperlyConfigured, match="before the body had started"):
        app.task(base=Drops, shared=False)(answer).apply().get()


def test_a_call_gets_the_coroutine_of_another_task(app):
    other = app.task(base=Plain, name="other", shared=False)(answer)
    assert other.apply().get() == 42

    class UsesOther(Task):
        def __call__(self):
            with closing(other.run()) as coroutine:
                return type(coroutine).__name__, self.run()

    assert list(app.task(base=UsesOther, shared=False)(answer).apply().get()) == ["coroutine", 42]


def test_outside_the_call_of_a_wrapper_run_returns_the_coroutine(app):
    kinds = []

    def note_what_run_returns(task):
        with closing(task.run()) as coroutine:
            kinds.append(type(coroutine))

    class WithHook(Plain):
        def on_success(self, *_):
            note_what_run_returns(self)  # in the run, but after its `__call__`

    task = app.task(base=WithHook, shared=False)(answer)
    assert task.apply().get() == 42
    note_what_run_returns(task)  # outside any run
    assert kinds == [types.CoroutineType] * 2


def test_the_body_under_a_wrapper_can_await_its_own_run(app):
    @app.task(base=Plain, bind=True, shared=False)
    async def factorial(self, number):
        return number * await self.run(number - 1) if number else 1

    assert factorial.apply([4]).get() == 24


def test_a_call_that_only_uses_a_name_of_bridges_is_one(app):
    class UsesLoop(Task):
        def __call__(self):
            return self.request.loop.run_until_complete(self.run())

    assert has_bridge(app.task(base=UsesLoop, shared=False)(answer))


def test_a_coroutine_function_of_celeriac_does_not_make_a_call_a_bridge(app):
    class OffersWaiting(Task):
        def __call__(self):
            return self.run(wait_for=AsyncResult.aget)

    assert not has_bridge(app.task(base=OffersWaiting, shared=False)(answer))


def test_asyncio_run_makes_a_bridge_whichever_names_its_own_code_uses(app, monkeypatch):
    class Runs(Task):
        def __call__(self):
            return asyncio.run(self.run())

    # Its code has one of these names in every version of Python so far, which would hide the loss of this rule.
    monkeypatch.setattr("celeriac.app.call_methods._BRIDGE_NAMES", re.compile("no such name"))
    assert has_bridge(app.task(base=Runs, shared=False)(answer))


def test_a_call_that_returns_the_coroutine_of_the_body_fails_the_task(app):
    class Bypasses(Task):
        def __call__(self):
            return type(self).run()

    with pytest.raises(ImproperlyConfigured, match="before the body had started"):
        app.task(base=Bypasses, shared=False)(answer).apply().get()


class Runtime:
    def execute(self, work):
        return asyncio.run(work)

    def wait(self, work):
        async def awaiting():
            return await work

        return asyncio.run(awaiting())


def hidden_bridge(method, **attributes):
    """Return a base class that reaches its loop through a property, where the search does not look."""

    class Bridge(Task):
        executor = property(lambda _: getattr(Runtime(), method))

        def __call__(self):
            return self.executor(self.run())

    return type("Base", (type("Declaring", (Bridge,), attributes),), {})


@pytest.mark.parametrize("method", ["execute", "wait"])
def test_a_declared_bridge_gets_the_coroutine(app, method):
    task = app.task(base=hidden_bridge(method, call_runs_coroutine=True), shared=False)(answer)

    assert not has_bridge(task)
    assert task.apply().get() == 42


@pytest.mark.parametrize("attributes", [{}, {"call_runs_coroutine": False}])
@pytest.mark.parametrize("method", ["execute", "wait"])
def test_a_bridge_that_is_taken_for_a_wrapper_names_the_attribute_and_says_that_the_body_has_run(
    app, method, attributes
):
    task = app.task(base=hidden_bridge(method, **attributes), shared=False)(answer)

    with pytest.raises(ImproperlyConfigured, match=r"has run.*call_runs_coroutine = True"):
        task.apply().get()


def test_a_wrapper_that_looks_like_a_bridge_works_once_it_is_declared(app):
    class Counts(Task):
        def __call__(self):
            self.run_sync = True
            return self.run()

    class Declared(Counts):
        call_runs_coroutine = False

    with pytest.raises(ImproperlyConfigured, match="call_runs_coroutine = False"):
        app.task(base=Counts, name="guessed", shared=False)(answer).apply().get()
    assert app.task(base=Declared, name="declared", shared=False)(answer).apply().get() == 42


def test_other_errors_of_a_wrapper_and_those_of_its_body_stay_as_they_are(app):
    class Validates(Task):
        def __call__(self):
            raise ValueError(f"{self.run()} is too much")

    async def fails():
        raise ValueError("a coroutine was expected")

    with pytest.raises(ValueError, match="42 is too much"):
        app.task(base=Validates, shared=False)(answer).apply().get()
    with pytest.raises(ValueError, match="a coroutine was expected"):
        app.task(base=Plain, shared=False)(fails).apply().get()


def test_an_invalid_declaration_is_refused(app):
    with pytest.raises(TypeError, match="call_runs_coroutine is 'yes'; use True, False or None"):
        app.task(base=hidden_bridge("execute", call_runs_coroutine="yes"), shared=False)(answer)
