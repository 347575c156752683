"""What the workers say about their running tasks and their slots, for one explanation or one list of limits.

A request waits for each worker that is silent, so each kind is sent only when it is needed, and only once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

_Ask = Callable[[str, dict[str, Any]], tuple[dict[str, Any], bool]]


class RunningCall(NamedTuple):
    """An entry in a worker's answer to ``active``."""

    id: str
    task: str
    worker: str
    started_at: float | None
    permits: Collection[str]
    """The ids of the buckets in which it has a permit. Workers of earlier releases name none."""


class RunningCalls(NamedTuple):
    """The calls that workers run, and whether all workers have answered."""

    calls: Sequence[RunningCall]
    is_complete: bool


class Slots(NamedTuple):
    """The slots in which a task can run, in all workers of its queue."""

    total: int
    busy: int


class WorkerAnswers:
    """The answers of the workers at about one moment. Methods raise the broker's errors.

    Args:
        ask: Sends a command with its arguments. It returns the answers by worker, and whether all have answered.
    """

    def __init__(self, ask: _Ask) -> None:
        self._ask = ask
        self._running: RunningCalls | None = None
        self._stats: tuple[dict[str, Any], bool] | None = None

    def running(self) -> RunningCalls:
        """Return the calls that are running."""
        if self._running is None:
            answers, is_complete = self._ask("active", {"safe": True})
            lists = {worker: answer for worker, answer in answers.items() if isinstance(answer, list)}
            calls = [_running_call(entry, worker) for worker, entries in lists.items() for entry in entries]
            self._running = RunningCalls(calls, is_complete and len(lists) == len(answers))
        return self._running

    def node_running(self, ids: Collection[str]) -> str:
        """Return the worker that runs one of these tasks, or an empty string."""
        return next((call.worker for call in self.running().calls if call.id in ids), "")

    def slots(self, queue: str, pool: str | None) -> Slots | None:
        """Return the slots for a task that asks for this pool, or None if a worker does not tell its own.

        A silent worker is left out, because it is probably dead.
        """
        if self._stats is None:
            self._stats = self._ask("stats", {})
        answers, _ = self._stats

        try:
            uses = [_use_of(stats["pool"]["use"], pool) for stats in answers.values() if queue in stats["queues"]]
            return Slots(total=sum(use["slots"] for use in uses), busy=sum(use["busy"] for use in uses))
        except (LookupError, TypeError):  # an error, or the answer of a worker of Celery
            return None


def _running_call(entry: dict[str, Any], worker: str) -> RunningCall:
    return RunningCall(
        id=entry.get("id", ""),
        task=entry.get("name", ""),
        worker=worker,
        started_at=entry.get("time_start"),
        permits=entry.get("permits", ()),
    )


def _use_of(uses: Sequence[dict[str, Any]], pool: str | None) -> dict[str, Any]:
    """Return the use of the pool with this name, or else that of the worker's default pool, which is its first."""
    return next((use for use in uses if use["name"] == pool), uses[0])
