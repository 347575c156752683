"""Logging setup from the worker's configuration, and the startup banner."""

from __future__ import annotations

import logging
import os
import sys
from contextlib import suppress

from celeriac.logs.setup import LogOptions, setup_logs
from celeriac.worker.config import WorkerConfig

log = logging.getLogger("celeriac.worker")


def setup_logging(config: WorkerConfig, process: str, index: int = 0) -> None:
    """Configure logging in this process.

    Args:
        config: The worker's configuration.
        process: The name of the process in log lines.
        index: The child's number, or 0 in the main and node processes, for ``%i`` in the log file name.
    """
    folder = config.workdir.replace("%", "%%")
    setup_logs(
        LogOptions(
            level=config.loglevel,
            file=os.path.join(folder, config.logfile) if config.logfile else None,  # noqa: PTH118 - a pattern
            format=config.log_format,
            task_format=config.task_log_format,
            date_format=config.log_date_format,
            task_date_format=config.task_log_date_format,
            color=config.log_color,
            json=config.log_json,
            redirect_stdouts=config.redirect_stdouts,
            redirect_stdouts_level=config.redirect_stdouts_level,
            hijack_root=config.hijack_root_logger,
            hostname=config.hostname,
            process=process,
            index=index,
        )
    )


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
