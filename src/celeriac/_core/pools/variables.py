"""The context variables of a thread that runs jobs one after another.

In a native app, each job runs in a copy of the thread's context. It sees what was set at the start of the process, and
what it sets itself, such as a tenant, does not reach the next job.

Two kinds of state are set up once for a process, often during its first task:

- `decimal` keeps its precision in a context variable, and Django its caches. These variables are passed on.
- Flask can pop a context only in the `Context` in which it was pushed. Once one stays pushed between jobs, all jobs
  therefore run in that `Context`. Otherwise a program that renews it after each task would keep the first task's ``g``.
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


class JobContexts:
    """Chooses the context of each job on one thread."""

    def __init__(self) -> None:
        self._shared: Context | None = None
        """The context of the job that has left a Flask context pushed, in which all later jobs run."""

    def wrap(self, perform: Callable[[JobFrame], _Result]) -> Callable[[JobFrame], _Result]:
        """Return a function that performs each job in its context. Call it on that thread, once the process is set up."""
        has_flask_context = any(variable.name in _FLASK_NAMES for variable in copy_context())
        if follows_celery() or has_flask_context:
            return perform

        def perform_in_context(job: JobFrame) -> _Result:
            if self._shared is not None:
                return self._shared.run(perform, job)

            context = copy_context()
            result = context.run(perform, job)
            for variable in context:
                if variable in _kept_variables:
                    variable.set(context[variable])
                elif variable.name in _FLASK_NAMES:
                    self._shared = context
            return result

        return perform_in_context
