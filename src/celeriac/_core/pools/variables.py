"""The context variables of a thread that runs jobs one after another.

In a native app, each job runs in a copy of the thread's context. It sees what was set at the start of the process, and
what it sets itself, such as a tenant, does not reach the next job.

Two kinds of state are set up once for a process, often during its first task:

- `decimal` keeps its precision in a context variable, and Django its caches. These variables are passed on.
- Flask can pop a context only in the `Context` in which it was pushed. Once one stays pushed between jobs, all jobs
  therefore run in that `Context`. Otherwise a program that renews it after each task would keep the first task's ``g``.

Batches and the tasks of a declared pool never share a `Context`, because no program for Celery or Flask expects that.
"""

from __future__ import annotations

import decimal
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from typing import Any, TypeVar

from celeriac._core.model.advice.tolerance import follows_celery

_Job = TypeVar("_Job")
_Result = TypeVar("_Result")

_FLASK_NAMES = frozenset({"flask.app_ctx", "flask.request_ctx"})
_kept_variables: set[ContextVar[Any]] = set()
_start_values: dict[ContextVar[Any], Any] = {}
"""What the import, `worker_process_init` and the preloads have set in this child."""


def keep_variables_of(function: Callable[[], object]) -> None:
    """Pass the variables that `function` sets on from each job to the next. Libraries keep the variables private."""
    context = Context()
    context.run(function)
    _kept_variables.update(context)


keep_variables_of(decimal.getcontext)


def note_start_values() -> None:
    """Note the caller's variables as those of the process's start. Call it once the process is set up."""
    _start_values.update(copy_context())


def set_start_values() -> None:
    """Give a new thread or an empty context the variables of the process's start."""
    for variable, value in _start_values.items():
        variable.set(value)


class JobContexts:
    """Chooses the context of each job, or of each batch, on one thread.

    Args:
        may_share: Whether the jobs share one context with the compatibility package, or once a Flask context stays pushed.
    """

    def __init__(self, *, may_share: bool) -> None:
        self._may_share = may_share
        self._shared: Context | None = None
        """The context of the job that has left a Flask context pushed, in which all later jobs run."""

    def wrap(self, perform: Callable[[_Job], _Result]) -> Callable[[_Job], _Result]:
        """Return a function that performs each job in its context.

        With `may_share`, call it on the thread of the jobs, once the process is set up.
        """
        if self._may_share and (follows_celery() or _has_flask_context()):
            return perform

        def perform_in_context(job: _Job) -> _Result:
            if self._shared is not None:
                return self._shared.run(perform, job)

            context = copy_context()
            result = context.run(perform, job)
            for variable in context:
                if variable in _kept_variables:
                    variable.set(context[variable])
                elif variable.name in _FLASK_NAMES and self._may_share:
                    self._shared = context
            return result

        return perform_in_context


def _has_flask_context() -> bool:
    return any(variable.name in _FLASK_NAMES for variable in copy_context())
