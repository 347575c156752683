"""The `celery` package, provided by Celeriac: the same objects under Celery's names.

Submodules are imported on first use, through either ``import celery.result`` or the attribute ``celery.result``.
"""

from __future__ import annotations

import logging
from typing import Any, NamedTuple

from celeriac import (
    Celery,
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
    maybe_signature,
    shared_task,
    signature,
    subtask,
    uuid,
    xmap,
    xstarmap,
)
from celeriac._state import register_app_callback
from celery import _codecs, _kin, _waiting
from celery._submodules import submodule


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

DEFAULTS = {"task_unknown": "fail"}
"""Celery's defaults for settings where Celeriac differs. Importing `celery` applies them to every app."""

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

# Third-party packages that extend `Task` call this method.
Task._get_app = lambda self: self.app  # type: ignore[attr-defined]  # noqa: SLF001
_kin.install()
_codecs.install()
_waiting.install()
register_app_callback(lambda app: app.add_defaults(DEFAULTS))
# Propagate Celeriac's log records to handlers that are attached to Celery's logger names.
logging.getLogger("celeriac").parent = logging.getLogger("celery")
logging.getLogger("celeriac.beat").parent = logging.getLogger("celery.beat")
logging.getLogger("celeriac.task").parent = logging.getLogger("celery.task")


def __getattr__(name: str) -> Any:
    return submodule(__name__, name)
