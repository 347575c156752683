"""Coroutine tasks whose classes have a plain `__call__`."""

from __future__ import annotations

import asyncio
import types
import warnings
from contextlib import closing

import pytest

from celeriac import Celeriac, Task
from celeriac.app.call_methods import has_bridge
from celeriac.exceptions import ImproperlyConfigured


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
