"""The coroutines that a body leaves behind do not take its place when the `__call__` of a base class goes on."""

import asyncio

import pytest

from celeriac import Task, durable


class Wrapping(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


class Awaiting(Task):
    async def __call__(self, *args, **kwargs):
        return await super().__call__(*args, **kwargs)


@pytest.mark.parametrize("base", [Task, Wrapping, Awaiting])
def test_an_unhandled_error_of_a_gather_begins_no_step_and_undoes_nothing(app, sandbox, did, base):
    release = app.task(name="release", shared=False)(lambda: did("release"))

    async def book(item, error, turns):
        await durable.astep(f"hold {item}", did.later, f"hold {item}", error, turns)
        await durable.astep(f"confirm {item}", did.later, f"confirm {item}")

    @app.task(durable=True, base=base, shared=False)
    async def trip():
        with durable.undo("bookings", release.s()):
            await asyncio.gather(book("flight", OSError(), 1), book("car", None, 3), book("hotel", None, 6))

    result = trip.delay()
    sandbox.advance(60)
    assert (result.state, sorted(did)) == ("FAILURE", ["hold car", "hold flight", "hold hotel"])
    assert app.operations.failures.retrying([result.id]).run().count == 1
