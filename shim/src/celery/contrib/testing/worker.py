"""`celeriac.testing.worker`, and the worker class of Celery's module."""

from __future__ import annotations

import os
import threading
from typing import Any

from celeriac.app.base import Celeriac
from celeriac.app.worker import AppWorker
from celeriac.testing.worker import *  # noqa: F403
from celeriac.testing.worker import test_worker_started

WORKER_LOGLEVEL = os.environ.get("WORKER_LOGLEVEL", "error")
_START_TIMEOUT_S = 60.0


class TestWorkController(AppWorker):
    """A worker for a test that runs `start` on a thread of its own, and then calls `ensure_started`."""

    __test__ = False

    def __init__(self, app: Celeriac, **options: Any) -> None:
        self._on_started = threading.Event()
        super().__init__(app, **options)

    def on_consumer_ready(self, consumer: Any) -> None:
        """Send `test_worker_started`, and let `ensure_started` return."""
        test_worker_started.send(self.app, worker=self, consumer=consumer)
        self._on_started.set()

    def ensure_started(self) -> None:
        """Wait until the worker is ready. Raises TimeoutError after a minute."""
        if not self._on_started.wait(_START_TIMEOUT_S):
            raise TimeoutError(f"the worker was not ready after {_START_TIMEOUT_S:g} s; call start() on another thread")


def setup_app_for_worker(app: Celeriac, loglevel: str | int, logfile: str | None) -> None:
    """Finalize the app, make it the current one, and set up logging."""
    app.finalize()
    app.set_current()
    app.log.setup(loglevel, logfile)
