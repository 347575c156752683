"""A worker that runs beside a test. Compatible with Celery's module of the same name."""

from __future__ import annotations

import importlib
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celeriac._core.model.advice.tolerance import warn_no_effect
from celeriac._core.runtime import logger_names
from celeriac._core.runtime.dispatch import Signal
from celeriac._core.runtime.signals import worker_init, worker_process_init
from celeriac._state import use_as_current
from celeriac.app.base import Celeriac
from celeriac.app.worker import AppWorker
from celeriac.result.in_tasks import allow_join_result
from celeriac.testing.forked_worker import ForkedWorker, reason_against_fork
from celeriac.worker.bootsteps.controller import WorkController
from celeriac.worker.embedded import EmbeddedWorker

test_worker_starting = Signal(name="test_worker_starting")
"""A test worker is about to be created. The sender of all three signals is the app."""
test_worker_started = Signal(name="test_worker_started", providing_args=["worker", "consumer"])
"""A test worker has started. Both arguments are that worker."""
test_worker_stopped = Signal(name="test_worker_stopped", providing_args=["worker"])
"""A test worker has stopped."""

_GRACE_PART = 0.8
"""Fraction of the shutdown timeout during which running tasks may finish."""


@contextmanager
def start_worker(
    app: Celeriac,
    concurrency: int = 1,
    pool: str = "solo",
    loglevel: str | int | None = None,
    logfile: str | None = None,
    perform_ping_check: bool = True,
    ping_task_timeout: float = 10.0,
    shutdown_timeout: float = 10.0,
    **worker: Any,
) -> Iterator[EmbeddedWorker | ForkedWorker]:
    """Context manager that runs a worker beside the test and makes `app` the current app.

    Args:
        app: The app whose tasks to run.
        concurrency: The number of tasks that run at once.
        pool: With ``solo`` and ``threads``, tasks run on threads of this process. Any other pool runs in a fork of it.
            If a store is in memory, or the system cannot fork safely, threads are used with a warning.
        loglevel: The level of the ``celeriac`` logger, unless the app has logging disabled.
        logfile: Passed to `app.Worker`.
        perform_ping_check: Wait until the worker has run the ``celery.ping`` task.
        ping_task_timeout: Seconds to wait for the ping.
        shutdown_timeout: Seconds to wait for the worker to stop.
        **worker: Further options, as for `app.Worker`. `WorkController` is a subclass of ``app.Worker``, which
            is created with these options. Its hooks for creation and readiness are called; its `start` is
            called only in a fork.

    Raises:
        TimeoutError: The worker did not answer the ping in time (`celeriac.exceptions.TimeoutError`).
        RuntimeError: The worker failed, or did not stop in time.
    """
    needs_processes = _needs_processes(app, pool)
    importlib.import_module("celeriac.testing.tasks")

    worker.pop("without_gossip", None)  # it is off anyway
    worker.setdefault("mingle", False)
    worker.setdefault("grace_s", shutdown_timeout * _GRACE_PART)
    worker.setdefault("without_heartbeat", True)
    worker.setdefault("hostname", app._celeriac.producer.origin)

    with use_as_current(app), _logging(app, loglevel):
        test_worker_starting.send(app)
        app._celeriac.load_tasks()

        worker.update(logfile=logfile, startup_outage_max_s=0.0)
        own_class = worker.pop("WorkController", None)
        running: EmbeddedWorker | ForkedWorker
        if needs_processes:
            worker.update(pool=pool, concurrency=concurrency, loglevel=loglevel or "ERROR", quiet=True)
            running = ForkedWorker((own_class or AppWorker)(app=app, **worker))
        else:
            running = _make_embedded(app, own_class, concurrency, {**worker, "pool": "solo"})

        running.start()
        try:
            if perform_ping_check:
                _check(app, running.config.queues[0], ping_task_timeout)
            # The test's own `WorkController` sends this signal itself when it is ready. But if it runs in a fork, that
            # does not reach the receivers in the test's process.
            if needs_processes or not own_class:
                test_worker_started.send(app, worker=running, consumer=running)
            yield running
        finally:
            ended = running.stop(shutdown_timeout)
            test_worker_stopped.send(app, worker=running)

        if running.error is not None:
            raise RuntimeError("the test worker failed") from running.error
        if not ended:
            raise RuntimeError(
                f"the worker did not stop within {shutdown_timeout:g} s: a task is still running. Let it finish, or raise "
                "shutdown_timeout"
            )


def _needs_processes(app: Celeriac, pool: str) -> bool:
    if pool in ("solo", "threads"):
        return False
    reason = reason_against_fork(app)
    if reason is not None:
        warn_no_effect(f"pool={pool!r} has no effect: this test worker uses threads, because {reason}")
    return reason is None


def _make_embedded(app: Celeriac, own_class: Any, concurrency: int, options: dict[str, Any]) -> EmbeddedWorker:
    """Return a worker that runs on threads of this process. `own_class` is the test's ``WorkController``, or None."""
    own = own_class and own_class(app=app, **options)  # its constructor sends `worker_init`
    config = own.config if own else app._celeriac.worker_config(**options)
    embedded = EmbeddedWorker(own or WorkController(app, config.hostname), config, concurrency)
    if not own:
        worker_init.send(embedded)
    worker_process_init.send(config.hostname)
    return embedded


def _check(app: Celeriac, queue: str, timeout_s: float) -> None:
    with allow_join_result():
        answer = app.tasks["celery.ping"].apply_async(queue=queue).get(timeout=timeout_s)
    assert answer == "pong"


@contextmanager
def _logging(app: Celeriac, loglevel: str | int | None) -> Iterator[None]:
    """Set the worker's log level temporarily, if the app has logging enabled. Handlers are left to the test."""
    log = logging.getLogger(logger_names.PACKAGE)
    before = log.level
    if loglevel is not None and getattr(app, "enable_logging", True):
        log.setLevel(loglevel.upper() if isinstance(loglevel, str) else loglevel)
    try:
        yield
    finally:
        log.setLevel(before)
