"""`app.log`: the logging setup of a worker, for other programs and for receivers of `setup_logging`."""

from __future__ import annotations

import logging
import os
import sys
from typing import Any

from celeriac._core.logs.format import FORMAT, ColorFormatter
from celeriac._core.logs.setup import (
    PACKAGE_LOGGER,
    LogOptions,
    is_set_up,
    level_of,
    make_handler,
    redirect_streams,
    setup_logs,
    setup_task_logger,
    wants_color,
)
from celeriac._core.runtime import logger_names
from celeriac._settings import Settings
from celeriac._settings.logs import log_options


class Logging:
    """The logging setup of an app, which follows its ``worker_log_*`` settings. Levels are names or numbers."""

    def __init__(self, conf: Settings) -> None:
        self._conf = conf

    @property
    def already_setup(self) -> bool:
        """Whether logging has been set up in this process."""
        return is_set_up()

    def setup(
        self,
        loglevel: str | int | None = None,
        logfile: str | None = None,
        redirect_stdouts: bool = False,
        redirect_level: str | int = "WARNING",
        colorize: bool | None = None,
        hostname: str | None = None,
    ) -> None:
        """Set up the root logger and the task loggers, and send the logging signals, unless that was done already.

        Raises:
            ImproperlyConfigured: A level is unknown or the file cannot be opened.
        """
        if not is_set_up():
            redirect_options = {"redirect_stdouts": redirect_stdouts, "redirect_stdouts_level": redirect_level}
            setup_logs(self._options(loglevel, logfile, colorize, hostname=hostname, **redirect_options))

    def setup_logging_subsystem(
        self,
        loglevel: str | int | None = None,
        logfile: str | None = None,
        format: str | None = None,  # noqa: A002 - Celery's public name
        colorize: bool | None = None,
        hostname: str | None = None,
    ) -> None:
        """Like `setup`, with a format for the root logger and without redirecting the standard streams."""
        if not is_set_up():
            setup_logs(self._options(loglevel, logfile, colorize, hostname=hostname, format=format))

    def setup_task_loggers(
        self,
        loglevel: str | int | None = None,
        logfile: str | None = None,
        format: str | None = None,  # noqa: A002 - Celery's public name
        colorize: bool | None = None,
        propagate: bool = False,
    ) -> logging.Logger:
        """Set up and return the parent of all task loggers."""
        setup_task_logger(self._options(loglevel, logfile, colorize, task_format=format))
        logger = logging.getLogger(logger_names.TASK)
        logger.propagate = propagate
        return logger

    def setup_handlers(
        self,
        logger: logging.Logger,
        logfile: str | None,
        format: str | None,  # noqa: A002 - Celery's public name
        colorize: bool | None,
        formatter: type[ColorFormatter] = ColorFormatter,
    ) -> logging.Logger:
        """Give `logger` a handler for `logfile`, or for standard error, unless it has one. Return the logger."""
        if not logger.handlers:
            handler = make_handler(self._options(None, logfile, colorize), is_task=False)
            handler.setFormatter(formatter(format or FORMAT, use_color=self.supports_color(colorize, logfile)))
            logger.addHandler(handler)
        return logger

    def redirect_stdouts(self, loglevel: str | int | None = None, name: str | None = None) -> None:
        """Send standard output and standard error to the logger with that name, by default ``celeriac.redirected``."""
        self.redirect_stdouts_to_logger(logging.getLogger(name or logger_names.REDIRECTED), loglevel)

    def redirect_stdouts_to_logger(
        self, logger: logging.Logger, loglevel: str | int | None = None, stdout: bool = True, stderr: bool = True
    ) -> None:
        """Log each line that is written to standard output or standard error, by default at the logger's level."""
        names = [name for name, is_wanted in (("stdout", stdout), ("stderr", stderr)) if is_wanted]
        redirect_streams(logger, level_of(loglevel or logger.level or logging.WARNING), names)

    def supports_color(self, colorize: bool | None = None, logfile: str | None = None) -> bool:
        """Return whether log lines would be coloured."""
        option = self._conf["worker_log_color"] if colorize is None else colorize
        return wants_color(option, None if logfile else sys.__stderr__, os.environ)

    def get_default_logger(self, name: str = PACKAGE_LOGGER) -> logging.Logger:
        """Return the logger with that name, by default Celeriac's own."""
        return logging.getLogger(name)

    def _options(self, level: str | int | None, file: str | None, color: bool | None, **overrides: Any) -> LogOptions:
        overrides.setdefault("redirect_stdouts", False)
        return log_options(self._conf, level=level or None, file=file, color=color, **overrides)
