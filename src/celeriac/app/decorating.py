"""The `app.task` decorator and the registration of class-based tasks."""

# The import cycle is for type annotations only; runtime imports go one way.
# pyright: reportImportCycles=false

# The overloads overlap because a coroutine function is also a function; the narrower one comes first.
# pyright: reportOverlappingOverload=false

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, Protocol, TypeVar, cast, overload

from celeriac.app.decorators import check_task_options, task_class, warn_if_duplicate
from celeriac.app.registry import TaskRegistry
from celeriac.app.task import CoroutineTask, TaskBase
from celeriac.app.task import Task as BaseTask
from celeriac.settings.sources import resolve
from celeriac.wire.arguments import with_pydantic_validation

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T", bound="TaskBase[Any, Any, Any]")


class TaskDecorator(Protocol):
    """A decorator that turns a function into a task."""

    @overload
    def __call__(self, fun: Callable[P, Coroutine[Any, Any, R]], /) -> CoroutineTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, fun: Callable[P, R], /) -> BaseTask[P, R]: ...
    def __call__(self, fun: Any, /) -> Any:
        """Return the task whose body is `fun`."""
        ...


class BoundTaskDecorator(Protocol):
    """A decorator that turns a function into a bound task, which receives the task as its first argument."""

    @overload
    def __call__(self, fun: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]], /) -> CoroutineTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, fun: Callable[Concatenate[Any, P], R], /) -> BaseTask[P, R]: ...
    def __call__(self, fun: Any, /) -> Any:
        """Return the task whose body is `fun`."""
        ...


class MakesTasks:
    """Mixin with the app's methods for defining tasks."""

    main: str | None
    _task_cls: type[BaseTask[Any, Any]] | str | None
    _tasks: TaskRegistry

    @property
    def Task(self) -> type[BaseTask[Any, Any]]:  # noqa: N802 - Celery's public name
        """The base class of the app's tasks."""
        cls = self._task_cls
        if cls is None:
            return BaseTask
        if isinstance(cls, str):
            cls = self._task_cls = resolve(cls)
        assert isinstance(cls, type)
        return cls

    @overload
    def task(self, fun: Callable[P, Coroutine[Any, Any, R]], /) -> CoroutineTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def task(self, fun: Callable[P, R], /) -> BaseTask[P, R]: ...
    @overload
    def task(
        self, *, bind: Literal[True], name: str | None = None, base: Any = None, **options: Any
    ) -> BoundTaskDecorator: ...
    @overload
    def task(
        self, *, bind: Literal[False] = False, name: str | None = None, base: Any = None, **options: Any
    ) -> TaskDecorator: ...
    def task(self, *args: Any, **options: Any) -> Any:
        """Turn a function into a task: ``@app.task`` or ``@app.task(option=...)``.

        Args:
            *args: The function, when the decorator is used without parentheses.
            **options: ``name`` (by default the module and function name), ``bind`` (pass the task as the first
                argument), ``base`` (the task's base class), and any option of `Task`. Other names become attributes of
                the task.

        Returns:
            The registered task, or a decorator that returns it.

        Raises:
            UnknownOption: An option name is misspelled.
            TypeError: An option has the wrong type or is passed positionally.
            ValueError: An option has an invalid value.
        """
        if len(args) > 1 or (args and not callable(args[0])):
            raise TypeError("@app.task takes keyword arguments only, as in @app.task(name='add')")
        check_task_options(options)
        if args:
            return self._task_from_function(args[0], **options)
        return lambda function: self._task_from_function(function, **options)

    def _task_from_function(
        self,
        function: Callable[..., Any],
        name: str | None = None,
        base: type[BaseTask[Any, Any]] | None = None,
        bind: bool = False,
        **options: Any,
    ) -> BaseTask[Any, Any]:
        name = name or self.gen_task_name(getattr(function, "__name__", "task"), function.__module__)
        if name in self._tasks:
            warn_if_duplicate(self._tasks[name], function)
            return self._tasks[name]
        if options.get("pydantic"):
            function = with_pydantic_validation(function, name, cast("Celeriac", self), options)
        return self._register(task_class(function, name, base or self.Task, bind, options)())

    def register_task(self, task: T | type[T], **options: Any) -> T:
        """Register a class-based task.

        Args:
            task: The task class or an instance of it.
            **options: Task options to set on the instance.

        Returns:
            The registered instance.

        Raises:
            UnknownOption: An option name is misspelled.
        """
        instance = task() if isinstance(task, type) else task
        check_task_options(options)
        for option, value in options.items():
            setattr(instance, option, value)
        if not getattr(instance, "name", None):
            cls = type(instance)
            instance.name = self.gen_task_name(cls.__name__, cls.__module__)
        self._register(instance)
        return instance

    def _register(self, task: T) -> T:
        task.bind(cast("Celeriac", self))
        self._tasks.register(cast("BaseTask[Any, Any]", task))
        return task

    def gen_task_name(self, name: str, module: str) -> str:
        """Return the default task name ``<module>.<name>``, with the app's `main` replacing ``__main__``."""
        return f"{self.main if module == '__main__' and self.main else module}.{name}"
