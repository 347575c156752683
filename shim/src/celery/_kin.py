"""Compatibility with the exceptions of kombu and billiard.

Their exceptions become base classes of Celeriac's equivalents, so ``except kombu.exceptions.OperationalError`` keeps
working. This happens when such a module is imported, before or after `celery`. A program that never imports it pays no
import time.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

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

_COMPANIONS = {"sentry_sdk.integrations.celery": "celery._sentry", "celeriac.worker.steps.controller": "celery._worker"}
"""By module: the module of this package that is imported with it."""
_WATCHED = (*KIN, *_COMPANIONS)


def install() -> None:
    """Link the exceptions of every module in `KIN`, now or when it is imported. Idempotent."""
    for name in _WATCHED:
        if name in sys.modules:
            relate(sys.modules[name])
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())


def relate(module: ModuleType) -> None:
    """Add the module's exceptions as base classes of their Celeriac namesakes, and import its companion."""
    if module.__name__ in _COMPANIONS:
        importlib.import_module(_COMPANIONS[module.__name__])
    for ours in KIN.get(module.__name__, ()):
        theirs = getattr(module, ours.__name__)
        if not issubclass(ours, theirs):
            ours.__bases__ = (*ours.__bases__, theirs)


class _Finder:
    """A finder that wraps the loaders of the modules in `KIN` to link their exceptions after import."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in _WATCHED:
            return None
        others = (finder for finder in sys.meta_path if finder is not self)
        found = next(filter(None, (finder.find_spec(fullname, path, target) for finder in others)), None)
        if found is not None and found.loader is not None:
            found.loader = _Relating(found.loader)  # type: ignore[assignment]  # one by its methods
        return found


class _Relating:
    """A loader wrapper that calls `relate` after executing a module and delegates everything else."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        made: ModuleType | None = self._loader.create_module(spec)
        return made

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        relate(module)

    def __getattr__(self, name: str) -> object:
        return getattr(self._loader, name)
