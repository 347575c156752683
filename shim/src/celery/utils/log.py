"""An alias of `celeriac.utils.log`, plus Celery's named loggers."""

import logging
import sys

from celeriac.utils.log import *  # noqa: F403
from celeriac.utils.log import mlevel
from celeriac.worker.log.redirect import RedirectedStream
from celeriac.worker.log.setup import LEVELS as LOG_LEVELS  # noqa: F401

base_logger = logging.getLogger("celery")
task_logger = logging.getLogger("celery.task")
worker_logger = logging.getLogger("celery.worker")


class LoggingProxy(RedirectedStream):
    """A file that logs each line written to it, by default at the logger's level."""

    def __init__(self, logger: logging.Logger, loglevel: int | str | None = None) -> None:
        self.logger = logger
        self.loglevel = mlevel(loglevel or logger.level or logging.ERROR)
        super().__init__(logger, self.loglevel, sys.__stderr__)

    def write(self, text: str, /) -> int:
        """Log the text at once, even if it does not end a line."""
        written = super().write(text)
        self.flush()
        return written
