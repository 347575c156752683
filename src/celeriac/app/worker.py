"""The worker that a program starts with ``app.Worker(...)``."""

# The import cycle is for type annotations only; runtime imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from celeriac.model.errors import ImproperlyConfigured
from celeriac.runtime.signals import celeryd_after_setup, celeryd_init, worker_init
from celeriac.worker.steps.controller import WorkController

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac
    from celeriac.beat.program import EmbeddedBeat
    from celeriac.worker.config import WorkerConfig

_USUAL_OPTIONS = ("concurrency", "pool", "queues", "exclude_queues", "loglevel", "logfile", "prefetch_multiplier")
"""Keys that the `options` of `celeryd_init` always has."""


class AppWorker(WorkController):
    """A worker that runs in this process and its child processes, created by ``app.Worker(...)``.

    Creating it imports the task modules and sends `celeryd_init` and `worker_init`.

    Args:
        app: The app whose tasks it runs.
        include: Further task modules to import.
        **options: The options of `Celeriac.worker_config`, such as `concurrency`, `pool`, `queues` and `loglevel`,
            and those of ``app.user_options``. `beat=True` also runs a scheduler, with the options `scheduler` and
            `schedule_filename`.
    """

    app: Celeriac

    def __init__(self, app: Celeriac, include: Iterable[str] = (), **options: Any) -> None:
        if include:
            app.conf["include"] = (*app.conf["include"], *include)
        hostname = options.get("hostname") or f"celery@{socket.gethostname()}"
        super().__init__(app, hostname, {**dict.fromkeys(_USUAL_OPTIONS), **options})
        self.exitcode: int | None = None
        """The worker's exit code, or None until it has stopped."""
        app.load_tasks()  # task modules connect receivers too
        celeryd_init.send(self.hostname, instance=self, conf=app.conf, options=self.options)
        beat, filename, scheduler = (options.pop(name, None) for name in ("beat", "schedule_filename", "scheduler"))
        self.beat: EmbeddedBeat | None = None
        if beat:
            from celeriac.beat.program import EmbeddedBeat  # imported lazily: rarely needed

            self.beat = EmbeddedBeat(app, filename, scheduler)
        own = {option.name for command in ("worker", "preload") for option in app.user_options[command]}
        self.config = app.worker_config(**{name: value for name, value in options.items() if name not in own})
        worker_init.send(self)

    def start(self, banner: Callable[[WorkerConfig], str] | None = None) -> None:
        """Run tasks until stopped by a signal or by `stop`. Call it on the main thread, because it handles signals.

        Args:
            banner: Returns the text to print once the worker is ready, given its final configuration.
        """
        from celeriac.worker.supervisor import run_worker  # imported lazily: producers do not need it

        beat = None if self.beat is None else self.beat.running(self.config)
        self.exitcode = run_worker(self, partial(self._after_logging_setup, banner), beat)

    def _after_logging_setup(self, banner: Callable[[WorkerConfig], str] | None) -> WorkerConfig:
        celeryd_after_setup.send(self.hostname, instance=self, conf=self.app.conf)
        queues = self.app.queue_selection.apply(self.config.queues)
        if not queues:
            raise ImproperlyConfigured("app.queue_selection leaves the worker no queue to consume from")
        self.config = replace(self.config, queues=queues)
        if banner is not None:
            self.config = replace(self.config, banner=banner(self.config))
        return self.config

    def stop(self) -> None:
        """Start a warm shutdown, as SIGTERM does. Running tasks get a grace period; reserved tasks are requeued."""
        from celeriac.worker.main_signals import request_warm_stop

        if self.node is None:
            request_warm_stop(os.getpid())
        else:
            self.node.end_worker()
