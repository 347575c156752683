"""`DjangoTask` under the import path that Celery uses."""

from __future__ import annotations

from typing import ParamSpec, TypeVar

from celeriac.app.task import Task

__all__ = ["DjangoTask"]

P = ParamSpec("P")
R = TypeVar("R")


class DjangoTask(Task[P, R]):
    """A base class for tasks of Django projects. Every `Task` has `delay_on_commit` and `apply_async_on_commit`."""
