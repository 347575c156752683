"""The worker that a program starts with ``app.Worker(...)``."""

# The import cycle is for type annotations only; runtime imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac


class AppWorker:
    """A worker that runs in this process and its child processes, created by ``app.Worker(...)``.

    Args:
        app: The app whose tasks it runs.
        include: Further task modules to import.
        **options: The options of `Celeriac.worker_config`, such as `concurrency`, `pool`, `queues` and `loglevel`.
    """

    def __init__(self, app: Celeriac, include: Iterable[str] = (), **options: Any) -> None:
        if include:
            app.conf["include"] = (*app.conf["include"], *include)
        self.app = app
        self.config = app.worker_config(**options)
        self.exitcode: int | None = None
        """The worker's exit code, or None until it has stopped."""

    def start(self) -> None:
        """Run tasks until stopped by a signal or by `stop`. Call it on the main thread, because it handles signals."""
        from celeriac.worker.supervisor import run_worker  # imported lazily: producers do not need it

        self.exitcode = run_worker(self.app, self.config)

    def stop(self) -> None:
        """Start a warm shutdown, as SIGTERM does. Running tasks get a grace period; reserved tasks are requeued."""
        from celeriac.worker.main_signals import request_warm_stop

        request_warm_stop(os.getpid())
