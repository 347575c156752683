"""What Celery's app has and this one has not: asked for it, the app says what stands in its place."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from celeriac.model.instead import MissingAttributeHints

_LATER = {
    "Beat": "schedules",
    "add_periodic_task": "schedules",
    "on_after_configure": "signals",
    "on_after_finalize": "signals",
    "on_after_fork": "signals",
    "on_configure": "signals",
    "steps": "bootsteps",
    "user_options": "bootsteps",
}
"""With what it comes, in a later version."""

_INSTEAD = {
    "amqp": "use the settings task_queues and task_routes",
    "loader": "settings are read by config_from_object(), modules of tasks are named by include and imported by load_tasks()",
    "log": "use celeriac.utils.log, and the settings worker_log_format and worker_task_log_format",
    "select_queues": "name the queues when a worker is started: -Q, or worker_config(queues=...)",
    "subclass_with_self": "derive from the class itself, such as celeriac.AsyncResult, and hand it app=",
}


class LacksSome(MissingAttributeHints):
    """An app that knows what it lacks."""

    instead: ClassVar[Mapping[str, str]] = {
        **{name: f"it comes with {part}, in a later version" for name, part in _LATER.items()},
        **_INSTEAD,
    }
