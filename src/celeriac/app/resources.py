"""Checks of the ways in which a task asks for resources: its option `preload`, and FastAPI's `Depends`."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

from celeriac.model.introspection import signature_of
from celeriac.model.tolerance import refuse_or_warn


def checked_preload(task_name: str, value: Any) -> Callable[[], object] | None:
    """Return the value of the option `preload`. Raises TypeError, naming the task and the fix, if it cannot be used."""
    problem = None if value is None else _problem_of_preload(value)
    if problem is not None:
        refuse_or_warn(TypeError(f"task {task_name}: preload={value!r} {problem}"), "it is only an attribute")
        return None
    function: Callable[[], object] | None = value
    return function


def _problem_of_preload(value: Any) -> str | None:
    if not callable(value):
        return "is not a function; pass the function that loads the resource, without calling it"
    if hasattr(value, "cache_clear") and _runs_only_once(inspect.unwrap(value)):
        return "caches a coroutine or a context manager, which can run only once; remove the cache"
    if inspect.isgeneratorfunction(value):
        return "is a generator function; decorate it with @contextlib.contextmanager"
    if inspect.isasyncgenfunction(value):
        return "is a generator function; decorate it with @contextlib.asynccontextmanager"
    try:
        hash(value)
    except TypeError:
        return "is not hashable; call it from a function, and pass that"
    try:
        signature_of(value).bind()
    except TypeError:
        return "needs arguments; pass a function without parameters, such as a functools.partial, and do not call it"
    except ValueError:
        pass  # built in or compiled: there is no signature to check
    return None


def _runs_only_once(function: Callable[..., Any]) -> bool:
    kinds = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    return any(is_kind(function) for is_kind in kinds)


def refuse_dependencies(task_name: str, function: Callable[..., Any]) -> None:
    """Raise TypeError if a parameter defaults to FastAPI's `Depends`, for which the task would get the marker itself.

    A function behind a decorator passes, because the decorator may inject the value.
    """
    depends = getattr(sys.modules.get("fastapi.params"), "Depends", None)
    if depends is None or not inspect.isfunction(function) or hasattr(function, "__wrapped__"):
        return
    for parameter in signature_of(function).parameters.values():
        if isinstance(parameter.default, depends):
            error = TypeError(
                f"task {task_name}: the parameter {parameter.name} defaults to Depends(...), which only FastAPI resolves. "
                "Remove it: open what lasts, such as a connection pool, in a function given as preload=, and what one run "
                "needs with a `with` block in the task"
            )
            refuse_or_warn(error, "the task gets the marker unless the call passes a value")
