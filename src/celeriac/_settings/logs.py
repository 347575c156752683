"""The logging options that the settings describe."""

from __future__ import annotations

from typing import Any

from celeriac._core.logs.setup import LogOptions
from celeriac._settings import Settings


def log_options(conf: Settings, **given: Any) -> LogOptions:
    """Return the options of the ``worker_log_*`` settings. Each field in `given` overrides them, unless it is None."""
    fields: dict[str, Any] = {
        "format": conf["worker_log_format"],
        "task_format": conf["worker_task_log_format"],
        "date_format": conf["worker_log_datefmt"],
        "task_date_format": conf["worker_task_log_datefmt"],
        "color": conf["worker_log_color"],
        "json": bool(conf["worker_log_json"]),
        "redirect_stdouts": bool(conf["worker_redirect_stdouts"]),
        "redirect_stdouts_level": str(conf["worker_redirect_stdouts_level"]),
        "hijack_root": bool(conf["worker_hijack_root_logger"]),
    }

    fields.update((name, value) for name, value in given.items() if value is not None)
    return LogOptions(**fields)
