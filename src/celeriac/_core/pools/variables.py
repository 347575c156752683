"""The context variables of a thread that runs jobs one after another.

In a native app, each job runs in a copy of the thread's context. It sees what was set at the start of the process, and
what it sets itself, such as a tenant, does not reach the next job.

Some libraries use a context variable for state that a process sets up once, often during its first task: Flask for a
context that is pushed and never popped, `decimal` for its precision, and Django for its caches. These are passed on.
"""

from __future__ import annotations

import decimal
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from typing import Any, TypeVar

from celeriac._core.model.advice.tolerance import follows_celery
from celeriac._core.wire.ipc import JobFrame

_Result = TypeVar("_Result")

_FLASK_NAMES = frozenset({"flask.app_ctx", "flask.request_ctx"})
_kept_variables: set[ContextVar[Any]] = set()


def keep_variables_of(function: Callable[[], object]) -> None:
    """Pass the variables that `function` sets on from each job to the next. Libraries keep the variables private."""
    context = Context()
    context.run(function)
    _kept_variables.update(context)


keep_variables_of(decimal.getcontext)


def isolated(perform: Callable[[JobFrame], _Result]) -> Callable[[JobFrame], _Result]:
    """Return a function that performs each job in a context of its own. A program for Celery keeps its one context."""
    if follows_celery():
        return perform

    def perform_in_copy(job: JobFrame) -> _Result:
        context = copy_context()
        result = context.run(perform, job)

        for variable in context:
            if variable in _kept_variables or variable.name in _FLASK_NAMES:
                variable.set(context[variable])
        return result

    return perform_in_copy
