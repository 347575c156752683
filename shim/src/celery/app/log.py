"""The class of ``app.log``, and the log formatters."""

from __future__ import annotations

import logging
from typing import Any

from celeriac import signals
from celeriac._core.logs.setup import ROOT_LOGGER_HOOKS
from celeriac.app import log
from celeriac.app.base import Celeriac
from celeriac.utils.log import ColorFormatter, TaskFormatter
from celery._attributes import derived
from celery._overrides.origin import has_foreign

__all__ = ["ColorFormatter", "Logging", "TaskFormatter"]


class Logging(log.Logging):
    """The logging setup of an app. A worker calls the methods that a subclass overrides after its own setup."""

    def __init__(self, app: Celeriac) -> None:
        super().__init__(app.conf)
        self.app = app
        self.loglevel = logging.WARNING

    format = derived(lambda self: self.app.conf["worker_log_format"])
    task_format = derived(lambda self: self.app.conf["worker_task_log_format"])
    datefmt = derived(lambda self: self.app.conf["worker_log_datefmt"])
    task_datefmt = derived(lambda self: self.app.conf["worker_task_log_datefmt"])
    colorize = derived(lambda self: self.app.conf["worker_log_color"])

    def setup(self, loglevel: Any = None, logfile: str | None = None, *args: Any, **options: Any) -> None:
        """Set up logging unless that was done already, then call `setup_logging_subsystem`."""
        super().setup(loglevel, logfile, *args, **options)
        self.setup_logging_subsystem(loglevel, logfile)

    def setup_logging_subsystem(self, *args: Any, datefmt: str | None = None, **options: Any) -> None:
        """Set up the root logger, with `datefmt` as the format of times."""
        self.datefmt = datefmt or self.datefmt
        super().setup_logging_subsystem(*args, **_known(options, "hostname"))

    def setup_task_loggers(self, *args: Any, datefmt: str | None = None, **options: Any) -> logging.Logger:
        """Set up and return the parent of all task loggers, with `datefmt` as the format of times."""
        self.task_datefmt = datefmt or self.task_datefmt
        return super().setup_task_loggers(*args, **_known(options, "propagate"))

    def setup_handlers(self, logger: logging.Logger, *args: Any, datefmt: str | None = None, **options: Any) -> Any:
        """Give `logger` a handler unless it has one, with `datefmt` as the format of times. Return the logger."""
        if not logger.handlers:
            super().setup_handlers(logger, *args, **_known(options, "formatter"))
            logger.handlers[0].formatter.datefmt = datefmt  # type: ignore[union-attr]
        return logger

    def _configure_logger(
        self,
        logger: logging.Logger | None,
        logfile: str | None,
        loglevel: int | None,
        format: str | None,  # noqa: A002 - Celery's name
        colorize: bool | None,
        **options: Any,
    ) -> None:
        """Give the root logger its handler and level. An override that does nothing leaves both to the program."""
        if logger is None:
            return
        self.setup_handlers(logger, logfile, format, colorize, **options)
        if loglevel:
            logger.setLevel(loglevel)

    def get_default_logger(self, name: str = "celery", **_: Any) -> logging.Logger:
        """Return the logger with that name."""
        return logging.getLogger(name)

    def _options(self, *args: Any, **given: Any) -> Any:
        return super()._options(*args, date_format=self.datefmt, task_date_format=self.task_datefmt, **given)


def _known(options: dict[str, Any], other: str) -> dict[str, Any]:
    """Return the four options that all setup methods take, and the one named `other`. Celery ignores the rest."""
    return {name: options[name] for name in ("loglevel", "logfile", "format", "colorize", other) if name in options}


def call_overrides(app: Celeriac) -> None:
    """Make a worker of `app` call the methods of a subclass of `Logging` that set up loggers.

    Celeriac's worker sets up logging without ``app.log``, so an override would never run. Three hooks call them:

    - `configure_root` takes the place of the worker's setup of the root logger. It returns False, which leaves that
      to the worker, unless `_configure_logger` or `setup_handlers` is overridden.
    - `replace_task_handlers` lets an override of `setup_handlers` create the handlers of the task logger anew.
    - `set_up` calls `setup` after the worker's own setup.
    """

    def configure_root(logger: logging.Logger, **given: Any) -> bool:
        if not has_foreign(type(app.log), ["_configure_logger", "setup_handlers"]):
            return False
        arguments = [given[name] for name in ("logfile", "loglevel", "format", "colorize")]
        app.log._configure_logger(logger, *arguments, formatter=ColorFormatter)  # type: ignore[attr-defined]  # noqa: SLF001 - Celery's name
        return True

    def replace_task_handlers(logger: logging.Logger, **given: Any) -> None:
        if type(app.log).setup_handlers is not Logging.setup_handlers:
            logger.handlers = []
            app.log.setup_handlers(
                logger, given["logfile"], given["format"], given["colorize"], formatter=TaskFormatter
            )

    def set_up(instance: Any, **_: Any) -> None:
        if instance.app is app:
            app.log.setup(instance.config.loglevel, instance.config.logfile)

    ROOT_LOGGER_HOOKS.append(configure_root)
    signals.after_setup_task_logger.connect(replace_task_handlers, weak=False)
    signals.celeryd_after_setup.connect(set_up, weak=False)
