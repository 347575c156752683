"""The `shared_task` decorator, for libraries that define tasks without an app."""

# The overloads overlap because a coroutine function is also a function; the narrower one comes first.
# pyright: reportOverlappingOverload=false

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, overload

from celeriac.current import Proxy, get_current_app, register_app_callback
from celeriac.task_class import check_task_options

if TYPE_CHECKING:
    from celeriac.app import Celeriac
    from celeriac.decorating import BoundTaskDecorator, TaskDecorator
    from celeriac.task import CoroutineTask, Task

P = ParamSpec("P")
R = TypeVar("R")


@overload
def shared_task(fun: Callable[P, Coroutine[Any, Any, R]], /) -> CoroutineTask[P, R]: ...  # type: ignore[overload-overlap]
@overload
def shared_task(fun: Callable[P, R], /) -> Task[P, R]: ...
@overload
def shared_task(
    *, bind: Literal[True], name: str | None = None, base: Any = None, **options: Any
) -> BoundTaskDecorator: ...
@overload
def shared_task(
    *, bind: Literal[False] = False, name: str | None = None, base: Any = None, **options: Any
) -> TaskDecorator: ...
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
    check_task_options(options)

    def decorate(function: Callable[..., Any]) -> Any:
        def make(app: Celeriac) -> Task[Any, Any]:
            to_task: Any = app.task(**options)
            task: Task[Any, Any] = to_task(function)
            return task

        register_app_callback(make)
        return Proxy(lambda: make(get_current_app()))

    return decorate(args[0]) if args else decorate
