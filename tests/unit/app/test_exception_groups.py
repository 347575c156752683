"""A task group wraps whatever leaves its block, including the exceptions with which a task controls its outcome."""

import asyncio
import sys

import pytest

from celeriac import durable
from celeriac.exceptions import Ignore, Reject
from celeriac.testing import Sandbox

pytestmark = pytest.mark.skipif(sys.version_info < (3, 11), reason="Python has no TaskGroup")


async def in_task_groups(function):
    async with asyncio.TaskGroup(), asyncio.TaskGroup():
        function()


@pytest.mark.parametrize("options", [{}, {"autoretry_for": (Exception,)}, {"durable": True}])
def test_a_retry_is_sent_once_and_is_no_failure(app, options):
    retries = []
    failures = []

    @app.task(bind=True, on_failure=lambda self, error, *_: failures.append(error), **options)
    async def fetch(self):
        retries.append(self.request.retries)
        if not self.request.retries:
            await in_task_groups(self.retry)

    with Sandbox(app) as sandbox:
        result = fetch.delay()
        sandbox.advance("1 hour")
        assert (result.state, retries, failures) == ("SUCCESS", [0, 1], [])


@pytest.mark.parametrize(("second_s", "is_warned"), [(60, False), (600, True)])
def test_the_first_retry_of_several_branches_counts(app, caplog, second_s, is_warned):
    retries = []

    @app.task(bind=True)
    async def fetch(self):
        async def branch(countdown):
            self.retry(countdown=countdown)

        retries.append(self.request.retries)
        if not self.request.retries:
            async with asyncio.TaskGroup() as branches:
                branches.create_task(branch(60))
                branches.create_task(branch(second_s))

    with Sandbox(app) as sandbox:
        fetch.delay()
        sandbox.advance("2 minutes")
        assert retries == [0, 1]
        sandbox.advance("1 hour")
        assert retries == [0, 1]
    assert caplog.text.count("differs in countdown") == is_warned


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_task_is_replaced(app, is_durable):
    @app.task
    def successor():
        return "replaced"

    @app.task(bind=True, durable=is_durable)
    async def fetch(self):
        await in_task_groups(lambda: self.replace(successor.s()))

    with Sandbox(app):
        assert fetch.delay().get() == "replaced"


@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize(("raised", "state"), [(Ignore, "IGNORED"), (Reject, "REJECTED"), (KeyError, "FAILURE")])
def test_the_state_is_that_of_the_wrapped_exception(app, is_step, raised, state):
    def end():
        raise raised

    @app.task(durable=is_step)
    async def fetch():
        await (durable.astep("end", in_task_groups, end) if is_step else in_task_groups(end))

    assert fetch.apply().state == state


def test_a_real_error_beside_it_fails_the_task(app):
    @app.task
    def fetch():
        raise ExceptionGroup("both", [Ignore(), KeyError()])  # noqa: F821 - skipped before Python 3.11

    assert fetch.apply().state == "FAILURE"


@pytest.mark.parametrize("is_eager", [False, True])
def test_the_items_of_a_batch_are_retried(app, is_eager):
    batches = []

    @app.batch_task(size=1, wait=0.1)
    async def store(items):
        batches.append(list(items))
        if len(batches) == 1:
            await in_task_groups(store.retry)

    with Sandbox(app) as sandbox:
        result = store.apply([7]) if is_eager else store.delay(7)
        sandbox.advance("1 hour")
        assert (result.state, batches) == ("SUCCESS", [[7], [7]])


def test_a_batch_task_that_is_called_as_a_function_raises_the_cause_of_its_retry(app):
    @app.batch_task(size=1, wait=0.1)
    async def store(items):
        await in_task_groups(lambda: store.retry(exc=KeyError()))

    with pytest.raises(KeyError):
        asyncio.run(store(7))
