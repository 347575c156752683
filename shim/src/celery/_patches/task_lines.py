"""Celery's loggers for the lines about tasks. It is imported with the module that writes them."""

import logging

from celeriac._core.logs import tasks
from celery._patches.loggers import FINISHED, RECEIVED

tasks.logger = logging.getLogger(FINISHED)
tasks.received_logger = logging.getLogger(RECEIVED)
