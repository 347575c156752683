"""The durable workloads of `bench.features` and `bench.durable` on DBOS, with its defaults. As a program, it is a worker."""

from __future__ import annotations

import signal
import time
from functools import cache, partial
from pathlib import Path
from typing import Any

from dbos import DBOS, DBOSClient

from bench.ordinary.arrivals import PARTS, SLEEP_S, STEPS, WAIT_AFTER_STEP, arrive, end, later, work
from bench.ordinary.conversation import Message, ask_model, check_conversation, use_tool
from bench.ordinary.work import STORE

_QUEUE = "bench"
_READY = Path("ready")
"""Has one character for each worker that has started."""

step = DBOS.step(name="step")(work)
part = DBOS.workflow(name="part")(work)
model = DBOS.step(name="model")(ask_model)
tool = DBOS.workflow(name="tool")(use_tool)


@DBOS.workflow(name="plain")
def plain(number: int, due_at: float, key: int) -> dict[str, Any]:
    """Work, and note the end."""
    value = work(number)
    end(due_at)
    return value


@DBOS.workflow(name="steps")
def steps(number: int, due_at: float, key: int, wait: str = "") -> None:
    """Work in steps, and wait between two of them if `wait` is "sleep" or "event"."""
    for index in range(STEPS):
        step(number)
        if index == WAIT_AFTER_STEP and wait == "sleep":
            DBOS.sleep(SLEEP_S)
        elif index == WAIT_AFTER_STEP and wait == "event":
            DBOS.recv("approved")
    end(due_at)


@DBOS.workflow(name="fan_out")
def fan_out(number: int, due_at: float, key: int) -> None:
    """Enqueue the parts, and check their results."""
    handles = [DBOS.enqueue_workflow(_QUEUE, part, index) for index in range(PARTS)]
    assert [handle.get_result()["id"] for handle in handles] == list(range(PARTS))
    end(due_at)


@DBOS.workflow(name="agent")
def agent(turns: int, reply_bytes: int, passes_history: bool) -> None:
    """In each turn, ask the model in a step, and call a tool that is a child workflow.

    The tool is not enqueued, because each turn would then wait for a poll of the queue.
    """
    messages: list[Message] = [{"role": "user", "content": "begin"}]
    for turn in range(turns):
        prompt = messages if passes_history else messages[-1:]
        messages.append(model(prompt, reply_bytes))
        messages.append(tool(turn))
    check_conversation(messages, turns, reply_bytes)


@cache
def client() -> DBOSClient:
    """Return the sender's client."""
    return DBOSClient(system_database_url=STORE)


def send(name: str, *arguments: Any, **keywords: Any) -> Any:
    """Enqueue a workflow, and return its handle."""
    return client().enqueue({"workflow_name": name, "queue_name": _QUEUE}, *arguments, **keywords)


def send_unique(number: int, *arguments: Any) -> None:
    """Enqueue a workflow with a key for duplicates."""
    options = {"workflow_name": "plain", "queue_name": _QUEUE, "deduplication_id": str(number)}
    client().enqueue(options, number, *arguments)


def send_and_approve(*arguments: Any) -> None:
    """Enqueue a workflow now, and send its message later."""
    handle = send("steps", *arguments, "event")
    later(SLEEP_S, client().send, handle.get_workflow_id(), True, "approved")


def await_workers(count: int) -> None:
    """Return once this many workers have started."""
    for _ in range(600):
        if _READY.exists() and _READY.stat().st_size == count:
            return
        time.sleep(0.2)
    raise TimeoutError(f"fewer than {count} workers have started")


CALLS = {
    "await_workers": await_workers,
    "plain": partial(arrive, partial(send, "plain")),
    "unique": partial(arrive, send_unique),
    "steps": partial(arrive, partial(send, "steps")),
    "sleep": partial(arrive, partial(send, "steps", wait="sleep")),
    "event": partial(arrive, send_and_approve),
    "fan-out": partial(arrive, partial(send, "fan_out")),
    "agent": lambda *shape: send("agent", *shape).get_result(),
}

if __name__ == "__main__":
    DBOS(config={"name": "bench", "system_database_url": STORE, "log_level": "ERROR"})
    DBOS.launch()
    DBOS.register_queue(_QUEUE)
    with _READY.open("a") as file:
        file.write(".")
    signal.pause()
