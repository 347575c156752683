"""The implementation of the pytest fixtures, which `celeriac_pytest` declares."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from celeriac.app.base import Celeriac
from celeriac.testing.app import TestApp, setup_default_app
from celeriac.testing.forked_worker import ForkedWorker
from celeriac.testing.worker import start_worker
from celeriac.worker.embedded import EmbeddedWorker


@contextmanager
def current_test_app(
    config: Mapping[str, Any], parameters: Mapping[str, Any], enable_logging: bool, use_trap: bool
) -> Iterator[Celeriac]:
    """Create a `TestApp`, make it current (or set the trap) for the duration of the block, and close it.

    If the compatibility package has been imported, the app is its `TestApp`, which has Celery's defaults.
    """
    is_shim = getattr(sys.modules.get("celery"), "SERIES", "") == "celeriac"
    cls = importlib.import_module("celery.contrib.testing.app").TestApp if is_shim else TestApp
    app = cls(config=config, enable_logging=enable_logging, **parameters)
    try:
        with setup_default_app(app, use_trap=use_trap):
            yield app
    finally:
        app.close()


def register_tasks(app: Celeriac, includes: Sequence[str], class_tasks: Sequence[type] = ()) -> None:
    """Import the task modules in `includes`, and register an instance of each class in `class_tasks`."""
    for module in includes:
        importlib.import_module(module)
    for task in class_tasks:
        app.register_task(task())


def optional_worker(
    app: Celeriac, pool: str, parameters: Mapping[str, Any]
) -> AbstractContextManager[EmbeddedWorker | ForkedWorker | None]:
    """Return a context manager for a worker. It yields None if ``NO_WORKER`` is set, for external workers."""
    return nullcontext() if os.environ.get("NO_WORKER") else start_worker(app, pool=pool, **parameters)
