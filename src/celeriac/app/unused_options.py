"""Options that a task declares and that nothing uses.

Whether `retry_backoff` is unused is not known at a task's definition, because `task_annotations` may add `autoretry_for`
later. The first call of the task therefore warns, and points to the definition. A starting worker and ``doctor`` report
the same text (`celeriac.app.review`).
"""

from __future__ import annotations

import inspect
import warnings
from typing import Any

from celeriac._core.model.advice.tolerance import is_tolerant
from celeriac._core.model.errors import NoEffectWarning
from celeriac._core.model.runs.context import get_worker_run

UNUSED_BACKOFF = (
    "retry_backoff has no effect without autoretry_for; add that and let the error propagate, "
    "or remove retry_backoff and pass a countdown to retry()"
)
_MODULES_OF_TASK = frozenset({"celeriac.app.task", "celeriac._client.options", "typing", "builtins"})
"""Where `Task` and its bases are defined."""


def has_unused_backoff(task: Any) -> bool:
    """Return whether a task itself declares a `retry_backoff` that nothing reads. That of a base class may be for others."""
    if "retry_backoff" not in vars(type(task)) or not task.retry_backoff:
        return False
    return not (task._celeriac.retried_errors or task._celeriac.is_durable or reads_attribute(task, "retry_backoff"))


def warn_of_unused_backoff(task: Any) -> None:
    """Warn at the line that defines the task, if its backoff is unused.

    A program for Celery may treat warnings as errors, so it gets none. Nor does a worker, which has logged the text.
    """
    if is_tolerant() or get_worker_run() is not None or not has_unused_backoff(task):
        return
    code = getattr(inspect.unwrap(task.run), "__code__", None)
    if code is not None:
        text = f"task {task.name}: {UNUSED_BACKOFF}"
        warnings.warn_explicit(text, NoEffectWarning, code.co_filename, code.co_firstlineno, module=task.__module__)


def attribute_definers(task: Any) -> list[Any]:
    """Return a task and those of its classes that an application has added to `Task`."""
    return [task, *(cls for cls in task.__class__.__mro__ if cls.__module__ not in _MODULES_OF_TASK)]


def reads_attribute(task: Any, name: str) -> bool:
    """Return whether the body, a decorator or a method of a task names the attribute."""
    members = [member for definer in attribute_definers(task) for member in vars(definer).values()]
    functions = [member.fget if type(member) is property else member for member in (task.run, *members)]

    def names_it(function: Any) -> bool:
        return name in getattr(getattr(function, "__code__", None), "co_names", ())

    return any(names_it(inspect.unwrap(function, stop=names_it)) for function in functions if callable(function))
