"""The default values of settings. They are Celeriac's defaults, which can differ from Celery's."""

from celeriac._core.logs.format import FORMAT as DEFAULT_PROCESS_LOG_FMT
from celeriac._core.logs.format import TASK_FORMAT as DEFAULT_TASK_LOG_FMT
from celeriac._settings.defaults import SETTINGS

DEFAULTS = {name: setting.default for name, setting in SETTINGS.items()}
SETTING_KEYS = frozenset(SETTINGS)

__all__ = ["DEFAULTS", "DEFAULT_PROCESS_LOG_FMT", "DEFAULT_TASK_LOG_FMT", "SETTING_KEYS"]
