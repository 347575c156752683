"""How long the state and the stream of an unfinished task are kept. When it ends, they get the result's lifetime."""

from __future__ import annotations

from celeriac._client.protocols import AppLike, TaskLike
from celeriac._core.model.runs.run import ResultPolicy
from celeriac._features.durable.rules.lifetimes import JOURNAL_S

RUN_S = 86400.0
"""How much longer than a result the stream of a running task is kept, unless the task is durable."""


def open_lifetime_s(app: AppLike, *, is_durable: bool) -> float | None:
    """Return the lifetime for the output of a task that has not ended, or None if results never expire."""
    expires_s = app.conf.seconds("result_expires")
    return None if expires_s is None else expires_s + (JOURNAL_S if is_durable else RUN_S)


def final_lifetime_s(task: TaskLike) -> float | None:
    """Return the lifetime of a task's result."""
    return ResultPolicy(expires_s=task.app.conf.seconds("result_expires")).lifetime_s(task._celeriac.policy)
