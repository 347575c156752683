"""An alias of `celeriac.beat`, plus the names that schedulers import from Celery's module."""

from __future__ import annotations

import multiprocessing
import shelve
import signal
import threading
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Any

from kombu.utils.functional import reprcall

from celeriac._core.system.processes import FORK_IS_SAFE
from celeriac.app.base import Celeriac
from celeriac.beat import *  # noqa: F403
from celeriac.beat import BeatLazyFunc, PersistentScheduler, Scheduler, Service
from celeriac.beat.scheduler import logger
from celeriac.schedules import crontab, maybe_schedule
from celery.exceptions import reraise
from celery.utils.imports import load_extension_class_names, symbol_by_name
from celery.utils.nodenames import default_nodename, host_format
from celery.utils.time import humanize_seconds, maybe_make_aware

NODENAME_DEFAULT = "celerybeat"

debug, info, warning, error = logger.debug, logger.info, logger.warning, logger.error

PersistentScheduler.persistence = shelve  # type: ignore[attr-defined]
PersistentScheduler._open_schedule = lambda self: self.persistence.open(str(self.schedule_filename), writeback=True)  # type: ignore[attr-defined]  # noqa: SLF001
Scheduler.Producer = cached_property(lambda self: self.app.amqp.Producer)  # type: ignore[attr-defined]
Scheduler.Producer.__set_name__(Scheduler, "Producer")  # type: ignore[attr-defined]


def beat_nodename(hostname: str | None = None) -> str:
    """Return the scheduler's node name for a template such as ``beat@%h``."""
    return host_format(default_nodename(hostname, NODENAME_DEFAULT))


def _evaluate_entry_args(entry_args: Iterable[Any] | None) -> list[Any]:
    return [value() if isinstance(value, BeatLazyFunc) else value for value in entry_args or ()]


def _evaluate_entry_kwargs(entry_kwargs: Mapping[str, Any] | None) -> dict[str, Any]:
    given = entry_kwargs or {}
    return dict(zip(given, _evaluate_entry_args(given.values()), strict=True))


def EmbeddedService(app: Celeriac, max_interval: float | None = None, thread: bool = False, **kwargs: Any) -> Any:  # noqa: N802 - Celery's name
    """Return an unstarted process, or thread, that runs a `Service`. It has the attribute `service` and a method `stop`."""
    thread = thread or not FORK_IS_SAFE
    service = Service(app, 1 if thread else max_interval, **kwargs)

    def run_process() -> None:
        signal.signal(signal.SIGTERM, lambda *_: service.stop())
        service.start(embedded_process=True)

    runner: Any
    if thread:
        runner = threading.Thread(target=service.start, name="Beat", daemon=True)
        runner.stop = lambda: service.stop(wait=True)
    else:
        runner = multiprocessing.get_context("fork").Process(target=run_process, name="Beat")
        runner.stop = runner.terminate
    runner.service = service
    return runner
