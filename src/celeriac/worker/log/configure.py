"""The names of children in log lines, and the startup banner."""

from __future__ import annotations

import logging
import sys
from contextlib import suppress

from celeriac.worker.config import WorkerConfig

log = logging.getLogger("celeriac.worker")


def name_in_log(pool: str, slot: int) -> str:
    """Return a child's name in log lines: ``Worker-2`` in the prefork pool, otherwise the pool name and number."""
    return f"{'Worker' if pool == 'prefork' else pool.capitalize()}-{slot + 1}"


def announce_ready(config: WorkerConfig) -> None:
    """Print the banner to the real standard error and log that the worker is ready."""
    if config.banner and not config.quiet and sys.__stderr__ is not None:
        with suppress(OSError, ValueError):
            sys.__stderr__.write(config.banner.rstrip("\n") + "\n")
            sys.__stderr__.flush()
    log.info("%s ready.", config.hostname, extra={"action": "ready"})
