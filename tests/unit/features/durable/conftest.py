"""An app in the sandbox, and a list of the work that its steps have done."""

import asyncio

import pytest

from celeriac import Celeriac
from celeriac.testing import Sandbox


@pytest.fixture
def app():
    made = Celeriac("shop", broker="memory://", backend="memory://")
    yield made
    made.close()


@pytest.fixture
def sandbox(app):
    with Sandbox(app) as opened:
        yield opened


class Effects(list):
    """The work that steps have done. Call it to do some."""

    def __call__(self, name, value=None):
        self.append(name)
        if isinstance(value, BaseException):
            raise value
        return value

    async def later(self, name, value=None, turns=0):
        for _ in range(turns):
            await asyncio.sleep(0.01)
        return self(name, value)


@pytest.fixture
def did():
    return Effects()
