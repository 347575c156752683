"""What a body can and cannot change by catching the exception of a durable call, in each way of catching one."""

import asyncio
import sys
from contextlib import suppress
from functools import partial

import pytest

from celeriac import current_task, durable
from celeriac.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from support.catching import in_gather, in_task_group, on_thread, under_except, under_finally

NEEDS_TASK_GROUP = pytest.mark.skipif(sys.version_info < (3, 11), reason="Python has no TaskGroup")
IN_BODY = [under_except, under_finally]
IN_BRANCH = [in_gather, pytest.param(in_task_group, marks=NEEDS_TASK_GROUP), on_thread]
EVERYWHERE = pytest.mark.parametrize("catch", [*IN_BODY, *IN_BRANCH])


@pytest.fixture
def states_of(app, sandbox, did):
    """A function that runs a task which catches everything, and returns the states of its runs."""

    async def handle(error):
        with suppress(BaseException):
            await durable.astep("handle", did.later, f"handled {type(error).__name__}")

    def states_of(catch, call):
        @app.task(durable=True, autoretry_for=(ConnectionError,))
        async def agent():
            await catch(call, handle)

        agent.delay()
        sandbox.advance("1 hour")
        return [run.state for run in sandbox.ran]

    return states_of


def throw(error):
    raise error


@pytest.mark.slow
@EVERYWHERE
@pytest.mark.parametrize(
    ("first_attempt", "states", "effects"),
    [
        pytest.param(lambda: current_task.retry(countdown=1), ["RETRY", "SUCCESS"], ["sent"], id="retry"),
        pytest.param(lambda: current_task.retry(throw=False), ["RETRY", "SUCCESS"], ["sent"], id="throw=False"),
        pytest.param(lambda: current_task.retry(args=()), ["RETRY", "SUCCESS"], ["sent"], id="new arguments"),
        pytest.param(lambda: throw(ConnectionError), ["RETRY", "SUCCESS"], ["sent"], id="automatic retry"),
        pytest.param(lambda: current_task.retry(countdown="soon"), ["FAILURE"], [], id="invalid retry"),
        pytest.param(lambda: throw(Ignore), ["IGNORED"], [], id="Ignore"),
        pytest.param(lambda: throw(Reject), ["FAILURE"], [], id="Reject"),
        pytest.param(lambda: durable.astep("inner", int), ["FAILURE"], [], id="refusal"),
        pytest.param(lambda: throw(KeyError), ["SUCCESS"], ["handled KeyError"], id="error"),
    ],
)
def test_only_the_error_of_a_step_can_be_caught(states_of, did, catch, first_attempt, states, effects):
    attempts = iter([first_attempt, partial(did, "sent")])
    assert states_of(catch, lambda: durable.astep("send", next(attempts))) == states
    assert did == effects


@EVERYWHERE
def test_a_task_that_catches_its_own_retry_does_not_succeed(states_of, did, catch):
    async def call():
        if not current_task.request.retries:
            raise current_task.retry()

    assert (states_of(catch, call), did) == (["RETRY", "SUCCESS"], [])


@EVERYWHERE
@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda: durable.astep("", int), id="name"),
        pytest.param(lambda: durable.astep("send", None), id="function"),
    ],
)
def test_a_refusal_cannot_be_caught(states_of, did, catch, call):
    assert (states_of(catch, call), did) == (["FAILURE"], [])


@pytest.mark.parametrize("catch", IN_BODY)
def test_the_timeout_of_a_call_can_be_caught_but_not_its_suspension(app, states_of, did, catch):
    late = app.task(name="late")(lambda: None).s().set(countdown=7200)
    states = states_of(catch, lambda: durable.acall("go", late, timeout=60))
    assert (states[0], states[-1], did) == ("SUSPENDED", "SUCCESS", ["handled WaitTimeout"])


@pytest.mark.parametrize("catch", IN_BODY)
def test_the_refusal_of_a_wait_whose_suspension_meets_a_step_cannot_be_caught(states_of, did, catch):
    assert (states_of(catch, lambda: durable.await_for("go", timeout=60)), did) == (["FAILURE"], [])


@pytest.mark.parametrize("catch", IN_BRANCH)
def test_a_wait_in_a_branch_fails_the_task(states_of, did, catch):
    assert (states_of(catch, lambda: durable.await_for("go", timeout=60)), did) == (["FAILURE"], [])


@EVERYWHERE
def test_a_cancellation_cannot_be_caught(app, states_of, did, catch):
    async def call():
        app.revoke(current_task.request.id)
        await durable.astep("send", did.later, "sent")

    assert (states_of(catch, call), did) == (["REVOKED"], [])


@NEEDS_TASK_GROUP
def test_a_soft_limit_that_leaves_the_task_group_of_a_step_is_unwrapped(states_of, did):
    async def crawl():
        async with asyncio.TaskGroup():
            raise SoftTimeLimitExceeded

    assert states_of(under_except, lambda: durable.astep("crawl", crawl)) == ["SUCCESS"]
    assert did == ["handled SoftTimeLimitExceeded"]


def test_one_name_in_two_branches_does_not_vanish_in_gather(app, sandbox):
    @app.task(durable=True)
    async def agent():
        await asyncio.gather(*(durable.astep("tool", asyncio.sleep, 0) for _ in range(2)), return_exceptions=True)

    with pytest.raises(ValueError, match="two concurrent branches"):
        agent.delay().get()


def test_a_wrong_call_after_a_caught_suspension_does_not_fail_the_task(app, sandbox):
    @app.task(durable=True)
    def agent():
        delay_s = None
        with suppress(BaseException):
            delay_s = durable.wait_for("delay")
        durable.sleep("nap", delay_s)
        return delay_s

    result = agent.delay()
    sandbox.drain()
    result.notify("delay", 5)
    assert result.get() == 5


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_refusal_in_a_task_that_is_called_as_a_function_fails_the_caller_at_that_line(app, sandbox, is_durable):
    tool = app.task(name="tool", durable=is_durable)(lambda: durable.step("send", int))

    @app.task(durable=True)
    def agent():
        with suppress(Exception):
            tool()

    result = agent.delay()
    assert isinstance(result.get(propagate=False), RuntimeError)
    assert "    tool()" in result.traceback
