"""Starting a worker or the command line from a program."""

# The import cycle is for type annotations only; runtime imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

import importlib
import os
import signal
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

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
        os.kill(os.getpid(), signal.SIGTERM)


class Starts:
    """Mixin with the app's methods for running a worker or the command line."""

    @property
    def Worker(self) -> Callable[..., AppWorker]:  # noqa: N802 - Celery's public name
        """The factory for this app's workers: ``app.Worker(concurrency=2).start()``."""
        return partial(AppWorker, cast("Celeriac", self))

    WorkController = Worker

    def start(self, argv: Sequence[str] | None = None) -> int:
        """Run the command line for this app, as ``celeriac -A`` does.

        Args:
            argv: The arguments, without the program name. Defaults to those of the process.

        Returns:
            The exit code.
        """
        # The CLI depends on the app; this dynamic import is the only dependency in the other direction.
        main = importlib.import_module("celeriac.cli").main
        return int(main(argv, app=self))

    def worker_main(self, argv: Sequence[str] | None = None) -> int:
        """Run the ``worker`` command for this app.

        Args:
            argv: The arguments, such as ``["worker", "--loglevel=info"]``. Defaults to those of the process.

        Returns:
            The exit code.

        Raises:
            ValueError: The arguments do not contain ``"worker"``.
        """
        args = list(sys.argv[1:] if argv is None else argv)
        if "worker" not in args:
            raise ValueError(
                f"worker_main({args!r}): the argument 'worker' is missing, as in ['worker', '--loglevel=info']"
            )
        return self.start(args)
