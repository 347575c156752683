"""The current app, the current task, and the callbacks that add shared tasks to every app.

`current_app` and `current_task` are proxies that are resolved on each use.

The current app is kept in two places. The *context app* is a context variable, so each thread and each coroutine may
have its own. The *default app* is one for the whole process, and applies where no context app is set. If there is
neither, `get_current_app` creates a fallback app and makes it the default.
"""

from __future__ import annotations

import importlib
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, cast

from celeriac._core.model.advice.tolerance import note_apps
from celeriac._core.model.runs.context import get_current_run, get_worker_run

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac
    from celeriac.app.task import Task

_context_app: ContextVar[Celeriac | None] = ContextVar("celeriac_app", default=None)
_default_app: Celeriac | None = None
_default_app_factory: Callable[[], Celeriac] | None = None
_apps: weakref.WeakSet[Celeriac] = weakref.WeakSet()
_app_callbacks: list[Callable[[Celeriac], object]] = []


def set_default_app_factory(factory: Callable[[], Celeriac]) -> None:
    """Set the function that creates the fallback app for programs that create none."""
    global _default_app_factory
    _default_app_factory = factory


def get_current_app() -> Celeriac:
    """Return the current app of this context, else the process's default app, creating one if necessary."""
    global _default_app
    app = _context_app.get() or _default_app
    if app is None:
        importlib.import_module("celeriac.app")  # it sets the factory; a program may have imported only a result
        assert _default_app_factory is not None
        app = _default_app = _default_app_factory()
        _note_apps()  # only now is it marked as the fallback
    return app


def get_context_app() -> Celeriac | None:
    """Return the app that was made current in this context, if any."""
    return _context_app.get()


def set_context_app(app: Celeriac | None) -> None:
    """Make `app` current in this context only. With None, the context uses the default app."""
    _context_app.set(app)


def get_default_app() -> Celeriac | None:
    """Return the app for contexts without a current one, without creating it."""
    return _default_app


def has_current_app() -> bool:
    """Return whether there is a current or default app, without creating one."""
    return (_context_app.get() or _default_app) is not None


def set_current(app: Celeriac) -> None:
    """Make `app` current in this context, and the default for contexts without a current app."""
    global _default_app
    _context_app.set(app)
    _default_app = app


def set_default(app: Celeriac) -> None:
    """Make `app` the default for contexts without a current app."""
    global _default_app
    _default_app = app


@contextmanager
def use_as_current(app: Celeriac) -> Iterator[None]:
    """Make `app` the current and default app for the duration of the block."""
    global _default_app
    before = _context_app.get(), _default_app
    set_current(app)
    try:
        yield
    finally:
        _context_app.set(before[0])
        _default_app = before[1]


def unset_current(app: Celeriac) -> None:
    """Stop using `app` as this context's current app and as the default app."""
    global _default_app
    if _context_app.get() is app:
        _context_app.set(None)
    if _default_app is app:
        _default_app = None


def register_app(app: Celeriac) -> None:
    """Register a new app so that it receives all present and future shared tasks."""
    _apps.add(app)
    _note_apps()
    for callback in tuple(_app_callbacks):
        callback(app)


def _note_apps() -> None:
    """Update `follows_celery`. The fallback app does not count, because any library's use of `current_app` creates it."""
    created = [app._celeriac for app in list(_apps) if not app._celeriac.is_fallback]
    note_apps(are_all_native=bool(created) and not any(app.follows_celery for app in created))


def register_app_callback(callback: Callable[[Celeriac], object]) -> None:
    """Call `callback` with every present and future app, for example to create a shared task in it."""
    _app_callbacks.append(callback)
    for app in list(_apps):
        callback(app)


def get_current_task() -> Task[Any, Any] | None:
    """Return the innermost running task, including one called directly as a function, or None outside a task."""
    run = get_current_run()
    return None if run is None else cast("Task[Any, Any]", run.task)


def get_current_worker_task() -> Task[Any, Any] | None:
    """Return the task that the worker is running, or None outside a task."""
    run = get_worker_run()
    return None if run is None else cast("Task[Any, Any]", run.task)


class Forwarded(str):  # noqa: SLOT000 - it has the attribute `name`
    """A proxy class's ``__doc__`` or ``__module__``, which an instance reads from its target.

    Every class has these two attributes, so `Proxy.__getattr__` is never asked for them. This descriptor forwards them
    instead. It is also a string, which is the value for the proxy class itself.
    """

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def __get__(self, proxy: Any, owner: type | None = None) -> Any:
        return str(self) if proxy is None else getattr(proxy._get_current_object(), self.name)  # noqa: SLF001


class Proxy:
    __doc__ = Forwarded("A proxy for the object that `resolve` returns on each use.")
    __module__ = Forwarded(__name__)
    __slots__ = ("__weakref__", "_resolve")

    def __init__(self, resolve: Callable[[], Any]) -> None:
        object.__setattr__(self, "_resolve", resolve)

    def _get_current_object(self) -> Any:
        return object.__getattribute__(self, "_resolve")()

    @property
    def __class__(self) -> type:
        """The target's class, so that `isinstance` checks the target."""
        cls: type = self._get_current_object().__class__  # the target may be a proxy too
        return cls

    @__class__.setter
    def __class__(self, cls: type) -> None:
        raise AttributeError("the class of a proxy cannot be set")

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickle the target instead of the proxy."""
        return self._get_current_object().__reduce_ex__(protocol)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._get_current_object(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._get_current_object(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._get_current_object(), name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the target."""
        return self._get_current_object()(*args, **kwargs)

    def __bool__(self) -> bool:
        return bool(self._get_current_object())

    def __repr__(self) -> str:
        return repr(self._get_current_object())

    def __str__(self) -> str:
        return str(self._get_current_object())

    def __eq__(self, other: object) -> bool:
        return bool(self._get_current_object() == other)

    def __hash__(self) -> int:
        return hash(self._get_current_object())

    def __getitem__(self, key: Any) -> Any:
        return self._get_current_object()[key]

    def __dir__(self) -> list[str]:
        return dir(self._get_current_object())


def without_proxy(value: Any) -> Any:
    """Return the object that a `Proxy` stands for, or any other value unchanged."""
    while issubclass(type(value), Proxy):  # `isinstance` would ask the target too
        value = value._get_current_object()  # noqa: SLF001 - our own class
    return value


current_app = cast("Celeriac", Proxy(get_current_app))
current_task = cast("Task[Any, Any]", Proxy(get_current_task))


def task_named(name: str) -> Task[Any, Any]:
    """Return the current app's task with that name. Pickled tasks refer to this function."""
    return get_current_app().tasks[name]
