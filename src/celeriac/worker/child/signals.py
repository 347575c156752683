"""The signals that a child process sends when it starts and ends."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from celeriac.runtime.event_loop import process_loop
from celeriac.runtime.signals import worker_process_init, worker_process_shutdown
from celeriac.system.processes import has_green_threads
from celeriac.worker.agents import flush_agents


@contextmanager
def process_signals(hostname: str) -> Iterator[None]:
    """Send `worker_process_init` before the block, in which a child serves jobs, and `worker_process_shutdown` after."""
    with process_loop.starting():
        worker_process_init.send(hostname)
    if "asyncio" in sys.modules and not has_green_threads():
        from celeriac.execution.thread_calls import track_thread_calls_of_all_loops  # imported lazily: it loads asyncio

        track_thread_calls_of_all_loops()
    exitcode = 1
    try:
        yield
        exitcode = 0
    finally:
        worker_process_shutdown.send(hostname, pid=os.getpid(), exitcode=exitcode)
        if not exitcode:
            process_loop.close()
        flush_agents()
