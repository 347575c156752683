"""The app of workflows under test; its database is ``celeriac.db`` in the working directory, unless FLOWS_STORE names
another store, and FLOWS_RESULTS one for results."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

from celeriac import Celeriac, Task
from celeriac.canvas import chain, group

app = Celeriac(
    "flows", broker=os.environ.get("FLOWS_STORE", "sqlite:///celeriac.db"), backend=os.environ.get("FLOWS_RESULTS")
)

LIMIT_S = 0.5 * float(os.environ.get("CELERIAC_TEST_SCALE", "1"))
"""A hard time limit. It also applies to the task's errbacks, so it must leave them time to start."""


def note(name: str, text: object) -> None:
    """Append a line to a file for the test. A single write keeps concurrent lines from interleaving."""
    fd = os.open(name, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    try:
        os.write(fd, f"{text}\n".encode())
    finally:
        os.close(fd)


@app.task
def add(x: int, y: int) -> int:
    return x + y


@app.task
def mul(x: int, y: int) -> int:
    return x * y


@app.task
def step(path: list[int], number: int, seconds: float = 0.0) -> list[int]:
    """Record this step of a chain, and append its number to `path`."""
    note("steps", f"{path[0]} {number} {os.getpid()}")
    if seconds:
        time.sleep(seconds)
    return [*path, number]


@app.task
def gated(value: Any, gate: str) -> Any:
    """Return `value` once the file `gate` exists."""
    note(f"{gate}.begun", os.getpid())
    while not Path(gate).exists():
        time.sleep(0.01)
    return value


@app.task
def fail(*args: Any) -> None:
    raise ValueError(*args)


@app.task
def die(*args: Any) -> None:
    """Kill this process on every run."""
    note("died", os.getpid())
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
def until_fixed(value: int, dies: bool = False) -> int:
    """Fail, or be killed, until the file `fixed` exists."""
    if not Path("fixed").exists():
        (die if dies else fail)(value)
    note("succeeded", value)
    return value


@app.task
def die_once(value: int, name: str) -> int:
    """Kill this process on the first run."""
    first = not Path(name).exists()
    note(name, os.getpid())
    if first:
        os.kill(os.getpid(), signal.SIGKILL)
    return value


@app.task(time_limit=LIMIT_S)
def overrun() -> None:
    time.sleep(30)


@app.task
def slow(seconds: float) -> float:
    note("slow", "begin")
    time.sleep(seconds)
    return seconds


@app.task(acks_late=False)
def once(value: int) -> int:
    """Acknowledged at its start."""
    return value


@app.task(bind=True, max_retries=3)
def flaky(self: Task[..., int], value: int) -> int:
    if self.request.retries < 2:
        raise self.retry(countdown=0.01)
    return value


@app.task(bind=True)
def headers_after_retry(self: Task[..., Any]) -> Any:
    if not self.request.retries:
        raise self.retry(countdown=0)
    return self.request.headers


@app.task
def keep(*args: Any) -> Any:
    note("kept", args)
    return args


@app.task
def on_error(failed_id: str) -> str:
    note("errors", failed_id)
    return failed_id


@app.task
def refund(failed_id: str, order: int) -> None:
    note("refunds", f"{failed_id} {order}")


@app.task
def on_error3(request: Any, exc: BaseException, traceback: str) -> None:
    note("errors3", f"{request.id} {type(exc).__name__}")


@app.task
def on_error3_late(request: Any, exc: BaseException, traceback: str) -> None:
    """An errback that exceeds the time limit of the failed task."""
    note("late", request.id)
    time.sleep(30)


@app.task
def spawn() -> list[str]:
    """Send workflows from inside a task."""
    line = chain(add.s(1, 1), mul.s(5)).delay()
    many = group(add.s(i, i) for i in range(3)).delay()
    return [line.id, many.id]


@app.task
async def later(value: int) -> int:
    return value + 1


def asks_for_a_retry(index: int) -> bool:
    """Return whether the header task with this index retries once."""
    return index % 7 == 3


@app.task(bind=True, max_retries=2)
def part(self: Task[..., list[int]], number: int, index: int, fails: bool) -> list[int]:
    """A header task of a chord. Some retry once first."""
    note("parts", f"{number} {index}")
    if asks_for_a_retry(index) and not self.request.retries:
        raise self.retry(countdown=0)
    if fails:
        raise ValueError(number)
    return [number, index]


@app.task
def gather(values: list[Any], number: int) -> list[Any]:
    """The body of a chord."""
    note("bodies", number)
    return values


@app.task(bind=True)
def fan_out(self: Task[..., Any], values: list[int]) -> Any:
    return self.replace(group(add.s(value, 0) for value in values))


@app.task(bind=True)
def enlarge(self: Task[..., int]) -> int:
    self.add_to_chord(add.s(2, 3))
    return 1


@app.task
def total(values: list[int]) -> int:
    return sum(values)
