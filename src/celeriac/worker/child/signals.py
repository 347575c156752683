"""The user code that a child process runs when it starts and ends: signal receivers and preloads."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from celeriac.execution.preloads import preloads
from celeriac.runtime.event_loop import process_loop
from celeriac.runtime.signals import worker_process_init, worker_process_shutdown
from celeriac.system.processes import has_green_threads
from celeriac.worker.agents import flush_agents


@contextmanager
def process_signals(hostname: str, preload: Callable[[], None] | None) -> Iterator[None]:
    """Enclose the block in which a child serves jobs.

    Before it come `worker_process_init` and `preload`. After it, the preloads are unloaded and `worker_process_shutdown`
    is sent. If `preload` raises, the block does not run.
    """
    exitcode = 1
    try:
        with process_loop.starting(is_empty=preload is None and not worker_process_init.has_listeners(hostname)):
            worker_process_init.send(hostname)
            if preload is not None:
                preload()
        if "asyncio" in sys.modules and not has_green_threads():
            from celeriac.execution.thread_calls import track_thread_calls_of_all_loops  # lazily: it loads asyncio

            track_thread_calls_of_all_loops()
        yield
        exitcode = 0
    finally:
        preloads.unload()
        worker_process_shutdown.send(hostname, pid=os.getpid(), exitcode=exitcode)
        if not exitcode:
            process_loop.close()
        flush_agents()
