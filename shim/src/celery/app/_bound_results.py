"""The result classes that are bound to an app, such as ``app.AsyncResult``."""

from __future__ import annotations

import inspect
from typing import Any

from celeriac.app.base import Celeriac


class _Bound(type):
    """The type of a class that stands for its base class. Subclasses of that class behave normally.

    Sending a task creates results of the base class, which can be pickled. They count as instances of the bound class.
    """

    _stands_for: Any
    _bound_app: Celeriac
    _app_position: int | None

    def __call__(cls, *args: Any, **options: Any) -> Any:
        if "_stands_for" not in vars(cls):
            return super().__call__(*args, **options)
        args, options = cls._with_app(args, options)
        return cls._stands_for(*args, **options)

    def _with_app(cls, args: tuple[Any, ...], options: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the arguments of the constructor, with the bound app unless they have another."""
        position = cls._app_position
        if position is None or len(args) <= position:
            return args, {**options, "app": options.get("app") or cls._bound_app}
        return (*args[:position], args[position] or cls._bound_app, *args[position + 1 :]), options

    def __instancecheck__(cls, instance: object) -> bool:
        return (
            isinstance(instance, cls._stands_for) if "_stands_for" in vars(cls) else super().__instancecheck__(instance)
        )


def bound_class(base: Any, app: Celeriac) -> Any:
    """Return a subclass of `base` whose argument ``app`` defaults to `app`."""

    def initialize(self: Any, *args: Any, **options: Any) -> None:
        args, options = type(self)._with_app(args, options)  # noqa: SLF001 - our own class
        base.__init__(self, *args, **options)

    def restore(_cls: Any, id: str, backend: Any = None, app: Celeriac = app) -> Any:  # noqa: A002 - Celery's name
        return base.restore(id, backend, app)

    names = {"__init__": initialize, "__module__": base.__module__, "_stands_for": base, "_bound_app": app}
    positional = inspect.getfullargspec(base.__init__).args[1:]
    names["_app_position"] = positional.index("app") if "app" in positional else None
    if hasattr(base, "restore"):
        names["restore"] = classmethod(restore)
    return type("Bound", (_Bound, type(base)), {})(base.__name__, (base,), names)
