"""Celery's logger names for Celeriac's records, so that a logging configuration for Celery applies to them."""

from __future__ import annotations

import logging

from celeriac._core.runtime import logger_names

RENAMED = {
    "amqp": "celery.amqp",
    "azure.requests": "celery.azure.requests",
    "beat": "celery.beat",
    "broker": "celery.broker",
    "bus": "celery.bus",
    "client": "celery.app",
    "console": "celery.console",
    "contrib.starlette": "celery.contrib.starlette",
    "contrib.tryton": "celery.contrib.tryton",
    "contrib.web2py": "celery.contrib.web2py",
    "control": "celery.app.control",
    "django": "celery.fixups.django",
    "events": "celery.events",
    "kafka": "celery.kafka",
    "operations": "celery.operations",
    "pubsub": "celery.pubsub",
    "redis": "celery.redis",
    "results": "celery.backends",
    "serve": "celery.serve",
    "warnings": "celery.warnings",
    "signals": "celery.utils.dispatch.signal",
    "sql": "celery.sql",
    "web": "celery.web",
    "worker": "celery.worker",
}
"""By the name of a logger below ``celeriac``: the name of its records."""
RECEIVED = "celery.worker.strategy"
FINISHED = "celery.app.trace"
TASK = "celery.task"
REDIRECTED = "celery.redirected"
WRITTEN = frozenset({*RENAMED.values(), RECEIVED, FINISHED, TASK, REDIRECTED})
"""The loggers that get records."""


class _RenamedLogger(logging.Logger):
    """A logger that stands for its parent. Celeriac's modules may hold it already, so it cannot be exchanged."""

    @property
    def disabled(self) -> bool:
        return self.parent is not None and self.parent.disabled

    @disabled.setter
    def disabled(self, _value: bool) -> None:
        """Ignore `disable_existing_loggers`, which would not find this logger among the children of ``celery``."""


def _rename(own_name: str, celery_name: str) -> None:
    logger = logging.getLogger(own_name)
    parent = logging.getLogger(celery_name)
    logger.name = celery_name
    logger.parent = parent
    logger.filters = parent.filters  # the same list, because a parent's filters do not see the records of a child
    logger.__class__ = _RenamedLogger


_rename(logger_names.PACKAGE, "celery")
for _below, _celery_name in RENAMED.items():
    _rename(f"{logger_names.PACKAGE}.{_below}", _celery_name)
logging.getLogger(logger_names.TASK).parent = logging.getLogger(TASK)
logger_names.PACKAGE = "celery"
logger_names.TASK = TASK
logger_names.REDIRECTED = REDIRECTED
