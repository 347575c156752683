"""Classes that mix a plain `__call__` with an ``async def`` one."""

from __future__ import annotations

import warnings

import pytest

from celeriac import Celeriac, Task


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
