"""An app that has only a coroutine task, for the rows on memory of `bench.costs`."""

from __future__ import annotations

from bench.ordinary.work import STORE
from celeriac import Celeriac

_WAIT_S = 600
app = Celeriac("coroutines", broker=STORE, backend=STORE)


@app.task(name="echo")
async def echo(number: int) -> int:
    """Return `number`."""
    return number


def trip() -> None:
    """Send the task and wait for it."""
    assert echo.delay(1).get(_WAIT_S) == 1


CALLS = {"trip": trip}
