"""An alias of `celeriac.utils.log`, plus Celery's named loggers."""

import logging

from celeriac.utils.log import *  # noqa: F403
from celeriac.worker.log.setup import LEVELS as LOG_LEVELS  # noqa: F401

base_logger = logging.getLogger("celery")
task_logger = logging.getLogger("celery.task")
worker_logger = logging.getLogger("celery.worker")
