"""Compatibility with the exceptions of kombu and billiard.

Their exceptions become base classes of Celeriac's equivalents, so ``except kombu.exceptions.OperationalError`` keeps
working. This happens when such a module is imported, before or after `celery`. A program that never imports it pays no
import time.
"""

from __future__ import annotations

from types import ModuleType

from celeriac import exceptions
from celeriac._core.model.runs.run import ExceptionInfo

NAMESAKES: dict[str, tuple[type, ...]] = {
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


def add_bases(module: ModuleType) -> None:
    """Make the module's classes base classes of their namesakes in Celeriac, if it has any."""
    for ours in NAMESAKES.get(module.__name__, ()):
        theirs = getattr(module, ours.__name__)
        if not issubclass(ours, theirs):
            ours.__bases__ = (*ours.__bases__, theirs)
