"""Celery's logger names for Celeriac's records, so that a logging configuration for Celery applies to them."""

from __future__ import annotations

import logging

from celeriac.runtime import logger_names

RENAMED = {
    "celeriac": "celery",
    "celeriac.amqp": "celery.amqp",
    "celeriac.beat": "celery.beat",
    "celeriac.bus": "celery.bus",
    "celeriac.client": "celery.app",
    "celeriac.console": "celery.console",
    "celeriac.contrib.starlette": "celery.contrib.starlette",
    "celeriac.contrib.tryton": "celery.contrib.tryton",
    "celeriac.contrib.web2py": "celery.contrib.web2py",
    "celeriac.django": "celery.fixups.django",
    "celeriac.events": "celery.events",
    "celeriac.operations": "celery.operations",
    "celeriac.redis": "celery.redis",
    "celeriac.results": "celery.backends",
    "celeriac.serve": "celery.serve",
    "celeriac.signals": "celery.utils.dispatch.signal",
    "celeriac.sql": "celery.sql",
    "celeriac.web": "celery.web",
    "celeriac.worker": "celery.worker",
}
"""By Celeriac's logger: the name of its records."""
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
        return self.parent.disabled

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


for _names in RENAMED.items():
    _rename(*_names)
logging.getLogger(logger_names.TASK).parent = logging.getLogger(TASK)
logger_names.PACKAGE = "celery"
logger_names.TASK = TASK
logger_names.REDIRECTED = REDIRECTED
