"""The legacy import path of `crontab`."""

from celeriac.schedules import *  # noqa: F403
