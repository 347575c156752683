"""The result classes that are bound to an app, such as ``app.AsyncResult``."""

from __future__ import annotations

from typing import Any

from celeriac.app.base import Celeriac


class _Bound(type):
    """The type of a class that stands for its base class. Subclasses of that class behave normally.

    Sending a task creates results of the base class, which can be pickled. They count as instances of the bound class.
    """

    _stands_for: Any
    _bound_app: Celeriac

    def __call__(cls, *args: Any, **options: Any) -> Any:
        if "_stands_for" not in vars(cls):
            return super().__call__(*args, **options)
        return cls._stands_for(*args, **{"app": cls._bound_app, **options})

    def __instancecheck__(cls, instance: object) -> bool:
        return (
            isinstance(instance, cls._stands_for) if "_stands_for" in vars(cls) else super().__instancecheck__(instance)
        )


def bound_class(base: Any, app: Celeriac) -> Any:
    """Return a subclass of `base` whose argument ``app`` defaults to `app`."""

    def initialize(self: Any, *args: Any, **options: Any) -> None:
        base.__init__(self, *args, **{"app": app, **options})

    def restore(_cls: Any, id: str, backend: Any = None, app: Celeriac = app) -> Any:  # noqa: A002 - Celery's name
        return base.restore(id, backend, app)

    names = {"__init__": initialize, "__module__": base.__module__, "_stands_for": base, "_bound_app": app}
    if hasattr(base, "restore"):
        names["restore"] = classmethod(restore)
    return type("Bound", (_Bound, type(base)), {})(base.__name__, (base,), names)
