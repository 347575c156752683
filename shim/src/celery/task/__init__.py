"""The ``from celery.task import task`` and ``from celery import task`` of Celery 3 and 4."""

import sys
from types import ModuleType
from typing import Any

from celeriac import Task, chord, current_task, group, subtask
from celeriac import shared_task as task
from celery.task._periodic import PeriodicTask, periodic_task
from celery.task.sets import TaskSet

current = current_task

__all__ = ["PeriodicTask", "Task", "TaskSet", "chord", "current", "group", "periodic_task", "subtask", "task"]


class _Decorator(ModuleType):
    """A callable module type, so that ``celery.task`` is both a module and a decorator."""

    def __call__(self, *args: Any, **options: Any) -> Any:
        return task(*args, **options)


sys.modules[__name__].__class__ = _Decorator
