"""The current app, the current task and the workers of this process."""

from typing import Any

from celeriac._state import (
    current_app,
    current_task,
    get_current_app,
    get_current_task,
    get_current_worker_task,
)
from celeriac._state import register_app_callback as connect_on_app_finalize
from celeriac._state import set_current as _set_current_app  # noqa: F401 - the name that programs use
from celeriac._state import set_default as set_default_app
from celeriac.runtime.signals import worker_init

__all__ = [
    "connect_on_app_finalize",
    "current_app",
    "current_task",
    "get_current_app",
    "get_current_task",
    "get_current_worker_task",
    "set_default_app",
]

workers: dict[Any, Any] = {}
"""The latest worker that this process has created, as its app's only entry."""


@worker_init.connect
def _remember_worker(sender: Any, **_: Any) -> None:
    workers.clear()
    workers[getattr(sender, "app", None)] = sender
