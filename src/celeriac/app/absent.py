"""Error hints for attributes of Celery's app that `Celeriac` does not have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from celeriac.model.unsupported import MissingAttributeHints

_PLANNED = {
    "Beat": "schedules",
    "add_periodic_task": "schedules",
    "on_after_configure": "signals",
    "on_after_finalize": "signals",
    "on_after_fork": "signals",
    "on_configure": "signals",
    "steps": "bootsteps",
    "user_options": "bootsteps",
}
"""Attribute name to the planned feature that will provide it."""

_ALTERNATIVES = {
    "amqp": "use the settings task_queues and task_routes",
    "loader": "use config_from_object() to read settings, and the setting include with load_tasks() to import tasks",
    "log": "use celeriac.utils.log, and the settings worker_log_format and worker_task_log_format",
    "select_queues": "choose the queues when you start a worker, with -Q or worker_config(queues=...)",
    "subclass_with_self": "subclass the class directly, for example celeriac.AsyncResult, and pass app= to it",
}


class LacksSome(MissingAttributeHints):
    """Mixin that suggests an alternative when an unsupported Celery attribute is accessed."""

    instead: ClassVar[Mapping[str, str]] = {
        **{name: f"support for {part} is planned for a later version" for name, part in _PLANNED.items()},
        **_ALTERNATIVES,
    }
