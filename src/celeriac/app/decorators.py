"""Turning functions into tasks: the `shared_task` decorator, and the types and helpers behind ``@app.task``."""

# The overloads overlap because a coroutine function is also a function; the narrower one comes first.
# pyright: reportOverlappingOverload=false

from __future__ import annotations

import importlib
import inspect
import sys
import warnings
from collections.abc import Callable, Coroutine, Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, Protocol, TypeVar, overload

from celeriac._core.model.advice.tolerance import is_tolerant
from celeriac._core.model.errors import DuplicateTaskNameWarning
from celeriac._features.batches.task import batch_decorator
from celeriac._state import Proxy, get_current_app, register_app_callback
from celeriac.app.task import CoroutineTask, Task
from celeriac.app.task_options import check_task_options, task_options_signature, would_hide_method
from celeriac.result.backend import is_task_backend

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

Options = ParamSpec("Options")
P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

_WITHOUT_EFFECT = frozenset({"app", "backend", "filter", "lazy", "shared"})
"""Ignored options of Celery's decorator: those that control its internals, and `backend`, unless it takes effect."""


class TaskDecorator(Protocol):
    """A decorator that turns a function into a task."""

    @overload
    def __call__(self, fun: Callable[P, Coroutine[Any, Any, R]], /) -> CoroutineTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, fun: Callable[P, R], /) -> Task[P, R]: ...
    def __call__(self, fun: Any, /) -> Any:
        """Return the task whose body is `fun`."""
        ...


class BoundTaskDecorator(Protocol):
    """A decorator that turns a function into a bound task, which receives the task as its first argument."""

    @overload
    def __call__(self, fun: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]], /) -> CoroutineTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, fun: Callable[Concatenate[Any, P], R], /) -> Task[P, R]: ...
    def __call__(self, fun: Any, /) -> Any:
        """Return the task whose body is `fun`."""
        ...


class BatchTaskDecorator(Protocol):
    """A decorator that turns a function of a list into a task of one item."""

    @overload
    def __call__(self, fun: Callable[[list[T]], Coroutine[Any, Any, None]], /) -> CoroutineTask[[T], None]: ...
    @overload
    def __call__(
        self, fun: Callable[[list[T]], Coroutine[Any, Any, Sequence[R | Exception]]], /
    ) -> CoroutineTask[[T], R]: ...
    @overload
    def __call__(self, fun: Callable[[list[T]], None], /) -> Task[[T], None]: ...
    @overload
    def __call__(self, fun: Callable[[list[T]], Sequence[R | Exception]], /) -> Task[[T], R]: ...
    def __call__(self, fun: Any, /) -> Any:
        """Return the task whose batches `fun` processes."""
        ...


class TaskFactory(Protocol[Options]):
    """The type of `Celeriac.task` and `shared_task`, which take a function or `Options`."""

    @overload
    def __call__(self, fun: Callable[P, Coroutine[Any, Any, R]], /) -> CoroutineTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, fun: Callable[P, R], /) -> Task[P, R]: ...
    @overload
    def __call__(self, bind: Literal[True], *args: Options.args, **options: Options.kwargs) -> BoundTaskDecorator: ...
    @overload
    def __call__(
        self, bind: Literal[False] = False, *args: Options.args, **options: Options.kwargs
    ) -> TaskDecorator: ...


class BatchTaskFactory(Protocol[Options]):
    """The type of `Celeriac.batch_task` and `shared_batch_task`, which take `Options`."""

    def __call__(
        self, size: int, wait: float | timedelta, *args: Options.args, **options: Options.kwargs
    ) -> BatchTaskDecorator:
        """Return the decorator."""
        ...


def task_factory(options: Callable[Options, None]) -> Callable[[Callable[..., Any]], TaskFactory[Options]]:
    """Return a decorator that gives a function the static type `TaskFactory` without changing it."""
    del options  # only its type is needed
    return lambda function: function


def batch_task_factory(options: Callable[Options, None]) -> Callable[[Callable[..., Any]], BatchTaskFactory[Options]]:
    """Return a decorator that gives a function the static type `BatchTaskFactory` without changing it."""
    del options  # only its type is needed
    return lambda function: function


def warn_if_duplicate(task: Task[Any, Any], function: Callable[..., Any], options: Mapping[str, Any]) -> None:
    """Warn that `function` or its `options` are ignored, because `task` is registered under the same name.

    Importing a module twice causes no warning, although the values of its options may then be other objects.
    """
    registered_function = getattr(task, "__wrapped__", task.run)
    declared = getattr(task, "__task_options__", options)
    # A shared task gets here on every use, with the very function that is registered.
    is_same = getattr(registered_function, "__func__", registered_function) is function

    if not is_same and _source_location(registered_function) != _source_location(function):
        ignored = f"the function at {_source_location(function)}"
    else:
        # The function is declared twice. After a second import, only the names of its options can be compared.
        adds_nothing = options.items() <= declared.items() if is_same else options.keys() <= declared.keys()
        if adds_nothing:
            return
        ignored = f"its second declaration, with {', '.join(options)},"

    message = (
        f"a task named {task.name} is already registered, so {ignored} is ignored; give one of them a different name="
    )
    warnings.warn(message, DuplicateTaskNameWarning, stacklevel=4)


def _source_location(function: Callable[..., Any]) -> str:
    code = getattr(inspect.unwrap(function), "__code__", None)
    return repr(function) if code is None else f"{code.co_filename}:{code.co_firstlineno}"


def task_class(
    function: Callable[..., Any], name: str, base: type[Task[Any, Any]], bind: bool, options: Mapping[str, Any]
) -> type[Task[Any, Any]]:
    """Return a subclass of `base` with `function` as its body (a method if `bind`) and `options` as attributes."""
    short_name = getattr(function, "__name__", "task")
    body = function if bind else staticmethod(function)

    ignored = _WITHOUT_EFFECT | {option for option, value in options.items() if would_hide_method(base, option, value)}
    attributes = {
        "name": name,
        "run": body,
        "__wrapped__": body,
        "__doc__": function.__doc__,
        "__module__": function.__module__,
        "__name__": short_name,  # for the instance; the class gets its name from type() below
        "__qualname__": getattr(function, "__qualname__", short_name),
        "__task_options__": options,  # for ``doctor``
        **{option: value for option, value in options.items() if option not in ignored},
    }

    if is_task_backend(options.get("backend")):
        attributes["backend"] = options["backend"]
    if "preload" in options:
        # Without this flag, `preload` is not read as the option, because a class may have a method of that name.
        attributes.update(preload=staticmethod(options["preload"]), _has_preload_option=True)

    return type(short_name, (base,), attributes)


@task_factory(task_options_signature)
def shared_task(*args: Any, **options: Any) -> Any:
    """Turn a function into a task of every present and future app.

    Args:
        *args: The function, when the decorator is used without parentheses.
        **options: The options of `Celeriac.task`.

    Returns:
        A proxy for the current app's task, or a decorator that returns one.

    Raises:
        UnknownOption: An option name is misspelled.
    """
    if len(args) > 1 or (args and not callable(args[0])):
        raise TypeError("@shared_task takes keyword arguments only, as in @shared_task(name='add')")
    if not is_tolerant():  # otherwise each app checks them, against its own class of tasks
        check_task_options(options)
    if "django.core.checks" in sys.modules:
        importlib.import_module("celeriac.app.django_checks")  # the project may never import its app

    def decorate(function: Callable[..., Any]) -> Any:
        def make(app: Celeriac) -> Task[Any, Any]:
            task: Task[Any, Any] = app.task(**options)(function)
            return task

        # `make` registers the task with each app. The proxy calls it again on every use, and `app.task` then returns
        # the task that is already registered under that name.
        register_app_callback(make)
        return Proxy(lambda: make(get_current_app()))

    return decorate(args[0]) if args else decorate


@batch_task_factory(task_options_signature)
def shared_batch_task(*, size: int, wait: float | timedelta, **options: Any) -> BatchTaskDecorator:
    """Turn a function into a batch task of every present and future app. See `Celeriac.batch_task`."""
    decorator: BatchTaskDecorator = batch_decorator(shared_task, size, wait, options)
    return decorator
