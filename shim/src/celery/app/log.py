"""The class of ``app.log``, and the log formatters."""

from __future__ import annotations

import logging
from typing import Any

from celeriac import signals
from celeriac.app import log
from celeriac.utils.log import ColorFormatter, TaskFormatter

__all__ = ["ColorFormatter", "Logging", "TaskFormatter"]


class Logging(log.Logging):
    """The logging setup of an app. A worker calls the methods that a subclass overrides after its own setup."""

    def __init__(self, app: Any) -> None:
        super().__init__(app.conf)
        self.app = app

    format = property(lambda self: self.app.conf["worker_log_format"])
    task_format = property(lambda self: self.app.conf["worker_task_log_format"])
    colorize = property(lambda self: self.app.conf["worker_log_color"])

    def setup(self, loglevel: Any = None, logfile: str | None = None, *args: Any, **options: Any) -> None:
        """Set up logging unless that was done already, then call `setup_logging_subsystem`."""
        super().setup(loglevel, logfile, *args, **options)
        self.setup_logging_subsystem(loglevel, logfile)


def call_overrides(app: Any) -> None:
    """Make a worker of `app` call the ``setup`` methods of a subclass of `Logging`."""

    def replace_handlers(signal: Any, logger: logging.Logger, **given: Any) -> None:
        if type(app.log).setup_handlers is not Logging.setup_handlers:
            logger.handlers = []
            formatter = TaskFormatter if signal is signals.after_setup_task_logger else ColorFormatter
            app.log.setup_handlers(logger, given["logfile"], given["format"], given["colorize"], formatter=formatter)

    def set_up(instance: Any, **_: Any) -> None:
        if instance.app is app:
            app.log.setup(instance.config.loglevel, instance.config.logfile)

    signals.after_setup_logger.connect(replace_handlers, weak=False)
    signals.after_setup_task_logger.connect(replace_handlers, weak=False)
    signals.celeryd_after_setup.connect(set_up, weak=False)
