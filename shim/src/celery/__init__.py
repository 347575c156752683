"""The `celery` package, provided by Celeriac: Celeriac's objects under Celery's names.

Submodules are imported on first use, through either ``import celery.result`` or the attribute ``celery.result``.
"""

from __future__ import annotations

import sys
from typing import NamedTuple

if sys.version_info >= (3, 15):
    __import__("celery._eager_imports")  # a statement could itself be lazy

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
from celeriac._core.model.advice.tolerance import follow_celery
from celeriac._state import set_default_app_factory
from celery import _import_hook, _integrations, _patches, _values  # noqa: F401 - two are imported for their effect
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

_import_hook.install()
follow_celery(_values)
set_default_app_factory(default_app)
