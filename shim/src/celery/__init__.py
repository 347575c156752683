"""The `celery` package, provided by Celeriac: Celeriac's objects under Celery's names.

Submodules are imported on first use, through either ``import celery.result`` or the attribute ``celery.result``.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from celeriac import (
    Signature,
    Task,
    bugreport,
    chain,
    chord,
    chunks,
    current_app,
    current_task,
    group,
    maybe_patch_concurrency,
    shared_task,
    signature,
    subtask,
    uuid,
    xmap,
    xstarmap,
)
from celeriac._state import set_default_app_factory
from celeriac.model.tolerance import tolerate_mistakes
from celeriac.runtime import logger_names
from celery import _import_hook
from celery._integrations import agents as _agents  # noqa: F401 - imported for its effect
from celery._integrations import kombu_codecs as _codecs
from celery._patches import lenient_signatures as _signatures
from celery._patches import results as _results  # noqa: F401 - as above
from celery._patches import tasks as _tasks  # noqa: F401 - as above
from celery._patches.canvas import maybe_signature
from celery.app.base import Celery, default_app


class version_info_t(NamedTuple):  # noqa: N801 - Celery's name
    """The components of a version number."""

    major: int
    minor: int
    micro: int
    releaselevel: str
    serial: str


VERSION = version_info = version_info_t(5, 7, 0, "", "")
"""The Celery version that this package is compatible with. Celeriac's own is ``celeriac.__version__``."""
__version__ = "5.7.0"
SERIES = "celeriac"
VERSION_BANNER = f"{__version__} ({SERIES})"

__all__ = [
    "SERIES",
    "VERSION",
    "VERSION_BANNER",
    "Celery",
    "Signature",
    "Task",
    "__version__",
    "bugreport",
    "chain",
    "chord",
    "chunks",
    "current_app",
    "current_task",
    "group",
    "maybe_patch_concurrency",
    "maybe_signature",
    "shared_task",
    "signature",
    "subtask",
    "uuid",
    "version_info",
    "xmap",
    "xstarmap",
]

_signatures.install()
_import_hook.install()
_codecs.install()
tolerate_mistakes()
set_default_app_factory(default_app)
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
