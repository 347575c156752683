"""Celery's logger names, whose handlers and levels apply to Celeriac's records."""

from __future__ import annotations

import logging

from celeriac.runtime import logger_names

# Propagate Celeriac's log records to handlers that are attached to Celery's logger names.
logging.getLogger("celeriac").parent = logging.getLogger("celery")
logging.getLogger("celeriac.beat").parent = logging.getLogger("celery.beat")
logging.getLogger("celeriac.task").parent = logging.getLogger("celery.task")
logger_names.TASK, logger_names.REDIRECTED = "celery.task", "celery.redirected"


class _CeleryLevels(logging.Filter):
    """Apply the level of the logger on which Celery writes this line about a task, if that has a level of its own."""

    def filter(self, record: logging.LogRecord) -> bool:
        return self.admits(record.levelno, getattr(record, "action", ""))

    def admits(self, level: int, action: str) -> bool:
        return level >= (_strategy_logger if action == "task.received" else _trace_logger).level


_strategy_logger, _trace_logger = logging.getLogger("celery.worker.strategy"), logging.getLogger("celery.app.trace")
logging.getLogger("celeriac.worker.task").addFilter(_CeleryLevels())
