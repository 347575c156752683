"""A durable call that lacks its `await` fails the task. The ways to await one later do not."""

import asyncio

import pytest

from celeriac import durable


async def statement(did):
    durable.astep("charge", did.later, "charge")
    await durable.astep("ship", did.later, "ship")


async def assigned(did):
    approver = durable.await_for("approval")
    await durable.astep("ship", did.later, "ship", approver)


async def before_a_wait(did):
    durable.astep(durable.Step("charge"), did.later, "charge")
    await durable.asleep("cool off", 60)


async def last(did):
    durable.asleep("cool off", 60)


async def caught(did):
    durable.astep("charge", did.later, "charge")
    try:
        await durable.astep("ship", did.later, "ship")
    except Exception:
        await durable.astep("refund", did.later, "refund")


def in_a_function(did):
    durable.astep("charge", did.later, "charge")
    durable.step("ship", did, "ship")


@pytest.mark.parametrize(
    ("body", "name", "function"),
    [
        (statement, "charge", "astep"),
        (assigned, "approval", "await_for"),
        (before_a_wait, "charge", "astep"),
        (last, "cool off", "asleep"),
        (caught, "charge", "astep"),
        (in_a_function, "charge", "astep"),
    ],
)
def test_a_missing_await_fails_the_task_before_its_next_step(app, sandbox, did, body, name, function):
    async def coroutine():
        await body(did)

    run = coroutine if asyncio.iscoroutinefunction(body) else lambda: body(did)
    task = app.task(name="order", durable=True, autoretry_for=(Exception,))(run)
    with pytest.raises(RuntimeError, match=rf"step '{name}': durable.{function} was called but not awaited"):
        task.delay().get()
    assert (did, len(sandbox.ran)) == ([], 1)


def test_a_call_may_be_awaited_later_or_by_another_task_or_be_cancelled(app, sandbox, did):
    def step(name, value=None):
        return durable.astep(name, did.later, name, value, turns=1)

    @app.task(durable=True)
    async def order():
        for each in [step("first"), step("second")]:
            await each

        background = asyncio.create_task(step("background"))
        asyncio.create_task(step("cancelled")).cancel()
        await step("beside")
        await background

        one_at_a_time = asyncio.Semaphore()

        async def limited(call):
            async with one_at_a_time:
                await call

        others = asyncio.gather(limited(step("limited 1")), limited(step("limited 2")))
        await step("during")
        await others

    order.delay().get()
    assert set(did) == {"first", "second", "background", "beside", "limited 1", "limited 2", "during"}
