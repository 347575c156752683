"""The default values of settings. Those that decide how tasks are delivered are Celeriac's, not Celery's."""

import math

from celeriac._core.logs.format import FORMAT as DEFAULT_PROCESS_LOG_FMT
from celeriac._core.logs.format import TASK_FORMAT as DEFAULT_TASK_LOG_FMT
from celeriac._settings.defaults import SETTINGS

SHOWN_DEFAULTS = {
    "result_backend_max_retries": math.inf,
    "task_acks_on_failure_or_timeout": True,
    "worker_log_format": DEFAULT_PROCESS_LOG_FMT,
    "worker_prefetch_multiplier": 4,
    "worker_task_log_format": DEFAULT_TASK_LOG_FMT,
}
"""What a program reads for these settings while they are unset. Celeriac's own defaults are None or empty."""
DEFAULTS = {name: setting.default for name, setting in SETTINGS.items()} | SHOWN_DEFAULTS
SETTING_KEYS = frozenset(SETTINGS)

__all__ = ["DEFAULTS", "DEFAULT_PROCESS_LOG_FMT", "DEFAULT_TASK_LOG_FMT", "SETTING_KEYS"]
