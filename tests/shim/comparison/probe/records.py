"""The files through which the processes of a run report facts, get the names to ask for, and wait for each other."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path

FACTS = "facts.jsonl"
"""Has a line for each fact, such as ``["type", "app.main", "str"]``."""
PLAN = "plan.json"
"""Has the names that the run with Celery has found, by path. That run itself has no such file."""

REDIS_VARIABLE = "COMPARISON_REDIS_URL"
TIMEOUT_VARIABLE = "COMPARISON_TIMEOUT_S"
_POLL_S = 0.05


def record(question: str, path: str, answer: object) -> None:
    """Append a fact. The file is opened each time, because a worker's children close what they inherit."""
    line = json.dumps([question, path, answer]) + "\n"
    with Path(FACTS).open("ab", buffering=0) as file:
        file.write(line.encode())


@cache
def plan() -> dict[str, list[str]] | None:
    """Return the names that the run with Celery has found, or None during that run."""
    file = Path(PLAN)
    return json.loads(file.read_text()) if file.exists() else None


def names_at(path: str, find: Callable[[], Iterable[str]]) -> list[str]:
    """Return the names to ask for. The run with Celery calls `find`, and the other run gets the same names."""
    planned = plan()
    if planned is not None:
        return planned.get(path, [])

    names = sorted(find())
    record("plan", path, names)
    return names


def timeout_s() -> float:
    """Return the limit of each wait. It only detects hangs."""
    return float(os.environ[TIMEOUT_VARIABLE])


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + timeout_s()
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(_POLL_S)


def is_first(event: str) -> bool:
    """Return True for the first call with this event, among all processes of the run."""
    try:
        Path(f"{event}.begun").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def announce(event: str) -> None:
    """End the waits for an event, in all processes of the run."""
    Path(f"{event}.done").touch()


def wait_for(*events: str) -> None:
    for event in events:
        wait_until(Path(f"{event}.done").exists, event)
