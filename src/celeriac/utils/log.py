"""Loggers for tasks, with Celery's API."""

from __future__ import annotations

import logging

from celeriac._core.logs.format import ColorFormatter, TaskFormatter
from celeriac._core.logs.setup import PACKAGE_LOGGER, level_of
from celeriac._core.runtime import logger_names

__all__ = ["ColorFormatter", "TaskFormatter", "get_logger", "get_task_logger", "mlevel"]

RESERVED = frozenset({PACKAGE_LOGGER, "celeriac.task", "celery", "celery.task"})
"""Logger names reserved by Celeriac and Celery. A task logger with such a name would be its own parent."""


def get_logger(name: str | logging.Logger) -> logging.Logger:
    """Return the logger with that name. A logger object is returned unchanged."""
    return logging.getLogger(name) if isinstance(name, str) else name


def get_task_logger(name: str) -> logging.Logger:
    """Return a logger whose records include the name and id of the running task.

    Args:
        name: The logger's name, usually ``__name__``.

    Returns:
        The logger `name`, with ``celeriac.task`` as its parent.

    Raises:
        RuntimeError: The name is reserved.
    """
    if name in RESERVED:
        raise RuntimeError(f"the logger name {name!r} is reserved; use get_task_logger(__name__)")
    logger = logging.getLogger(name)
    task_logger = logging.getLogger(logger_names.TASK)
    ancestor: logging.Logger | None = logger
    while ancestor is not None and ancestor is not task_logger:
        ancestor = ancestor.parent
    if ancestor is None:
        logger.parent = task_logger
    return logger


def mlevel(level: str | int | None) -> int:
    """Convert a log level name or number to a number. None becomes 0."""
    return level_of(level) if level else 0
