"""Compatibility with the exceptions of kombu and billiard.

Their exceptions become base classes of Celeriac's equivalents, so ``except kombu.exceptions.OperationalError`` keeps
working. This happens when such a module is imported, before or after `celery`. A program that never imports it pays no
import time.
"""

from __future__ import annotations

import importlib
from types import ModuleType

from celeriac import exceptions
from celeriac.model.run import ExceptionInfo

KIN: dict[str, tuple[type, ...]] = {
    "kombu.exceptions": (
        exceptions.OperationalError,
        exceptions.EncodeError,
        exceptions.DecodeError,
        exceptions.ContentDisallowed,
    ),
    "billiard.einfo": (ExceptionInfo,),  # receivers of `task_failure` test `einfo` with isinstance
    "billiard.exceptions": (
        exceptions.SoftTimeLimitExceeded,
        exceptions.TimeLimitExceeded,
        exceptions.WorkerLostError,
        exceptions.Terminated,
    ),
}
"""By module: the Celeriac exceptions that have a namesake in it."""

_COMPANIONS = {
    "sentry_sdk.integrations.celery": "celery._integrations.sentry",
    "celeriac.worker.steps.controller": "celery._patches.worker",
}
"""By module: the module of this package that is imported with it."""
WATCHED = (*KIN, *_COMPANIONS)
"""The modules for which the import hook calls `relate`."""


def relate(module: ModuleType) -> None:
    """Add the module's exceptions as base classes of their Celeriac namesakes, and import its companion."""
    if module.__name__ in _COMPANIONS:
        importlib.import_module(_COMPANIONS[module.__name__])
    for ours in KIN.get(module.__name__, ()):
        theirs = getattr(module, ours.__name__)
        if not issubclass(ours, theirs):
            ours.__bases__ = (*ours.__bases__, theirs)
