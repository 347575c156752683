"""The workloads of `bench.durable`, as an app for Celeriac. It uses only calls that earlier commits have too."""

from __future__ import annotations

import os
import time

from bench.ordinary.conversation import Message, ask_model, check_conversation, use_tool
from bench.ordinary.work import STORE, Counter
from celeriac import Celeriac, chain, durable

_STEPS = ("first", "second", "third")
app = Celeriac("durable", broker=STORE, backend=STORE)
app.conf.worker_lease_s = 60  # the benchmark pauses its workers, on a busy machine for seconds
counter = Counter(os.environ["BENCH_COUNTER"])


def increment(number: int) -> int:
    """Add one."""
    return number + 1


async def aincrement(number: int) -> int:
    """Add one, in a coroutine."""
    return number + 1


@app.task(name="link")
def link(number: int) -> int:
    """Add one, as a step of a chain."""
    counter.add()
    return increment(number)


@app.task(name="steps", durable=True)
def steps(number: int) -> int:
    """Add three, in three steps."""
    for name in _STEPS:
        number = durable.step(name, increment, number)
    counter.add()
    return number


@app.task(name="async_steps", durable=True)
async def async_steps(number: int) -> int:
    """Add three, in three awaited steps."""
    for name in _STEPS:
        number = await durable.astep(name, aincrement, number)
    counter.add()
    return number


@app.task(name="sleeps", durable=True)
def sleeps(duration_s: float) -> None:
    """Count the task, and sleep."""
    durable.step("count", counter.add)
    durable.sleep("pause", duration_s)


tool = app.task(name="tool")(use_tool)


@app.task(name="agent", durable=True)
def agent(turns: int, reply_bytes: int, passes_history: bool) -> None:
    """In each turn, ask the model in a step, and wait for a tool that is a task of its own."""
    messages: list[Message] = [{"role": "user", "content": "begin"}]
    for turn in range(turns):
        prompt = messages if passes_history else messages[-1:]
        messages.append(durable.step("model", ask_model, prompt, reply_bytes))
        messages.append(durable.call("tool", tool.s(turn)))
    check_conversation(messages, turns, reply_bytes)


def trip() -> None:
    """Check the results of both durable tasks."""
    assert steps.delay(0).get(timeout=30) == 3
    assert async_steps.delay(0).get(timeout=30) == 3


def drain(sleepers: int) -> None:
    """Wait until no task is ready or running, and check how many sleep."""
    while (depth := app.operations.queues.list("celery", exact=True)[0]).ready or depth.claimed:
        time.sleep(1)
    assert depth.timers == sleepers, f"{depth.timers} tasks sleep"


CALLS = {
    "def": lambda: steps.delay(0),
    "async def": lambda: async_steps.delay(0),
    "chain": lambda: chain(link.s(0), link.s(), link.s()).apply_async(),
    "no sleep": lambda: sleeps.delay(0),
    "sleep": lambda: sleeps.delay(86400),
    "agent": lambda *shape: agent.delay(*shape).get(timeout=600),
    "trip": trip,
    "drain": drain,
}
