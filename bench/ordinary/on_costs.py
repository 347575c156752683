"""The workloads of `bench.costs`, as an app for Celeriac. It uses only calls that earlier commits have too."""

from __future__ import annotations

import os
import time
from functools import partial

from bench.ordinary.work import STORE, Counter
from celeriac import Celeriac, Task, chord, durable

_WAIT_S = 600
_STRIDE = 37
"""Spreads consecutive calls over the queues and the durations, in the same way in each run."""
app = Celeriac("costs", broker=STORE, backend=STORE)
app.conf.worker_lease_s = 300  # the benchmark pauses its worker
counter = Counter(os.environ["BENCH_COUNTER"])


def work(number: object = 0, duration_s: float = 0) -> object:
    """Count the task after `duration_s`, and return `number`."""
    if duration_s:
        time.sleep(duration_s)
    counter.add()
    return number


plain = app.task(name="plain")(work)
limited = app.task(name="limited", max_concurrency=100)(work)
unique = app.task(name="unique", unique_for=600)(work)


@app.task(name="sends")
def sends(goal: int) -> None:
    """Send a task, and keep this child busy until the counter has reached `goal`."""
    plain.apply_async(queue="unread")
    counter.add()
    while counter.total() < goal:
        time.sleep(0.1)


def random_text(size: int) -> str:
    """Return a text that the store cannot compress much."""
    return os.urandom(size // 2).hex()


@app.task(name="steps", durable=True)
def steps(count: int, size: int) -> None:
    """Take steps that each return `size` bytes."""
    for _ in range(count):
        assert len(durable.step("text", random_text, size)) == size


@app.task(name="calls", durable=True)
def calls(count: int, steps_before: int) -> None:
    """Fill the journal, and then call one task after another."""
    for _ in range(steps_before):
        durable.step("text", random_text, 2)
    for number in range(count):
        assert durable.call("child", plain.s(number)) == number


@app.task(name="polls", durable=True)
def polls(count: int) -> None:
    """Alternate between a step and a sleep, each of which suspends the task and so costs a replay."""
    for _ in range(count):
        durable.step("text", random_text, 2)
        durable.sleep("pause", 0.02)


def send_batch(task: Task, count: int, queues: int = 1, shortest_ms: int = 0) -> None:
    """Send different calls to the first `queues` queues. Each takes between `shortest_ms` and twice that."""
    with app.batch():
        for number in range(count):
            position = number * _STRIDE
            duration_s = shortest_ms / 1000 * (1 + position % 100 / 100)
            queue_number = position % queues
            task.apply_async((number, duration_s), queue=f"q{queue_number}" if queue_number else "celery")


def send_from_children(children: int) -> None:
    """Make each child send one task."""
    goal = counter.total() + children
    for _ in range(children):
        sends.delay(goal)


def send_chord(members: int) -> None:
    """Send a chord, without waiting for it."""
    chord([plain.s(number) for number in range(members)])(plain.s())


def run(task: Task, *args: int) -> None:
    """Send a task and wait for it."""
    task.delay(*args).get(_WAIT_S)


CALLS = {
    "plain": partial(send_batch, plain),
    "limited": partial(send_batch, limited),
    "unique": partial(send_batch, unique),
    "sends": send_from_children,
    "chord": send_chord,
    "steps": partial(run, steps),
    "calls": partial(run, calls),
    "polls": partial(run, polls),
    "trip": partial(run, plain),
}
