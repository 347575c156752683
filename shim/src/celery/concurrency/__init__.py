"""The pool classes, by Celery's names."""

from __future__ import annotations

import os
import pkgutil
from typing import Any

from celeriac._settings.pools import POOL_ALIASES

ALIASES = POOL_ALIASES
"""The class paths by pool name. A name that a program adds is valid for ``-P`` and `worker_pool`."""
ALIASES |= {
    "prefork": "celery.concurrency.prefork:TaskPool",
    "processes": "celery.concurrency.prefork:TaskPool",
    "threads": "celery.concurrency.thread:TaskPool",
    "gevent": "celery.concurrency.gevent:TaskPool",
    "eventlet": "celery.concurrency.eventlet:TaskPool",
    "solo": "celery.concurrency.solo:TaskPool",
    "custom": os.environ.get("CELERY_CUSTOM_WORKER_POOL", ""),
}


def get_implementation(cls: Any) -> Any:
    """Return the pool class for a name or an import path. A class is returned unchanged."""
    return pkgutil.resolve_name(ALIASES.get(cls, cls)) if isinstance(cls, str) else cls


def get_available_pool_names() -> tuple[str, ...]:
    """Return the names of the pools."""
    return tuple(ALIASES)
