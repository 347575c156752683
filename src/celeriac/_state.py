"""The current app, the current task, and the list of shared tasks.

`current_app` and `current_task` are proxies that are resolved on each use.
"""

# The import cycle is for type annotations only; runtime imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from celeriac.model.context import get_current_run, get_worker_run

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac
    from celeriac.app.task import Task

_context_app: ContextVar[Celeriac | None] = ContextVar("celeriac_app", default=None)
_default: Celeriac | None = None
_make_default: Callable[[], Celeriac] | None = None
_apps: weakref.WeakSet[Celeriac] = weakref.WeakSet()
_shared: list[Callable[[Celeriac], object]] = []


def set_default_app_factory(make: Callable[[], Celeriac]) -> None:
    """Set the function that creates the fallback app for programs that create none."""
    global _make_default
    _make_default = make


def get_current_app() -> Celeriac:
    """Return the current app of this context, else the process's default app, creating one if necessary."""
    global _default
    app = _context_app.get() or _default
    if app is None:
        assert _make_default is not None
        app = _default = _make_default()
    return app


def has_current_app() -> bool:
    """Return whether there is a current or default app, without creating one."""
    return (_context_app.get() or _default) is not None


def set_current(app: Celeriac) -> None:
    """Make `app` current in this context, and the default for contexts without a current app."""
    global _default
    _context_app.set(app)
    _default = app


def set_default(app: Celeriac) -> None:
    """Make `app` the default for contexts without a current app."""
    global _default
    _default = app


@contextmanager
def use_as_current(app: Any) -> Iterator[None]:
    """Make `app` the current and default app for the duration of the block."""
    global _default
    before = _context_app.get(), _default
    set_current(app)
    try:
        yield
    finally:
        _context_app.set(before[0])
        _default = before[1]


def unset_current(app: Celeriac) -> None:
    """Stop using `app` as this context's current app and as the default app."""
    global _default
    if _context_app.get() is app:
        _context_app.set(None)
    if _default is app:
        _default = None


def register_app(app: Celeriac) -> None:
    """Register a new app so that it receives all present and future shared tasks."""
    _apps.add(app)
    for make in tuple(_shared):
        make(app)


def register_app_callback(make: Callable[[Celeriac], object]) -> None:
    """Call `make` with every present and future app, for example to create a shared task in it."""
    _shared.append(make)
    for app in list(_apps):
        make(app)


def get_current_task() -> Task[Any, Any] | None:
    """Return the innermost running task, including one called directly as a function, or None outside a task."""
    run = get_current_run()
    return None if run is None else _as_task(run.task)


def get_current_worker_task() -> Task[Any, Any] | None:
    """Return the task that the worker is running, or None outside a task."""
    run = get_worker_run()
    return None if run is None else _as_task(run.task)


def _as_task(task: Any) -> Task[Any, Any]:
    found: Task[Any, Any] = task
    return found


class Proxy:
    """A proxy for the object that `find` returns on each use."""

    __slots__ = ("__weakref__", "_find")

    def __init__(self, find: Callable[[], Any]) -> None:
        object.__setattr__(self, "_find", find)

    def _get_current_object(self) -> Any:
        return object.__getattribute__(self, "_find")()

    @property
    def __class__(self) -> type:
        """The target's class, so that `isinstance` checks the target."""
        return type(self._get_current_object())

    @__class__.setter
    def __class__(self, cls: type) -> None:
        raise AttributeError("the class of a proxy cannot be set")

    @property
    def __doc__(self) -> str | None:  # type: ignore[override]
        """The target's docstring, for `help` and documentation generators."""
        found: str | None = self._get_current_object().__doc__
        return found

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


def _proxy(find: Callable[[], Any]) -> Any:
    return Proxy(find)


current_app: Celeriac = _proxy(get_current_app)
current_task: Task[Any, Any] = _proxy(get_current_task)


def task_named(name: str) -> Task[Any, Any]:
    """Return the current app's task with that name. Pickled tasks refer to this function."""
    return get_current_app().tasks[name]
