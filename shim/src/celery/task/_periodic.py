"""The periodic tasks of Celery 3 and 4, which are declared with ``run_every``."""

from __future__ import annotations

from typing import Any, ClassVar

from celeriac import Task, shared_task
from celeriac._state import register_app_callback


def _entry(run_every: Any, relative: bool, options: Any) -> dict[str, Any]:
    return {"schedule": run_every, "relative": relative, "options": options or {}}


def periodic_task(*, run_every: Any, relative: bool = False, options: Any = None, **task_options: Any) -> Any:
    """Return a decorator that turns a function into a task of every app, which beat sends at the times of `run_every`."""
    task_options.setdefault("ignore_result", True)
    return shared_task(run_every=run_every, schedule=_entry(run_every, relative, options), **task_options)


class PeriodicTask(Task[Any, Any]):
    """A task class. Each subclass that sets `run_every` is registered with every app and sent by beat."""

    run_every: ClassVar[Any] = None
    relative = False
    options: ClassVar[Any] = None
    ignore_result = True

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if cls.run_every is not None and not vars(cls).get("abstract"):
            entry = _entry(cls.run_every, cls.relative, cls.options)
            register_app_callback(lambda app: app.register_task(cls, schedule=entry))
