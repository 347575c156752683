"""An alias of `celeriac.beat`, plus the names that schedulers import from Celery's module."""

from celeriac.beat import *  # noqa: F403
from celeriac.beat.scheduler import logger

debug, info, warning, error = logger.debug, logger.info, logger.warning, logger.error
