"""Preparation of the processes of a worker: threads, open files, signals and `multiprocessing`."""

from __future__ import annotations

import importlib
import os
import sys
import threading
from collections.abc import Collection
from functools import cache
from typing import Any

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.system.processes import descriptor_shortage
from celeriac._core.system.readings import thread_count
from celeriac._core.system.signals import Signals, reset_in_forks, set_handler

STOP_SIGNALS = (Signals.SIGTERM, Signals.SIGINT, Signals.SIGQUIT)


def adopt_multiprocessing(name: str, index: int | None = None) -> None:
    """Make a forked process look to `multiprocessing`, and to billiard if it is in use, like one that they started.

    This runs the hooks of ``register_after_fork``, and sets the `name` and `index` of ``current_process()``.
    """
    importlib.import_module("multiprocessing.process")  # a task may import it later
    for package in ("multiprocessing", "billiard"):
        process: Any = sys.modules.get(f"{package}.process")
        util: Any = sys.modules.get(f"{package}.util")
        if process is not None:
            current = process.current_process()
            current.name = name
            if index is not None:
                current.index = index
                current._identity = (index + 1,)  # noqa: SLF001 - read by applications
            process._children = set()  # noqa: SLF001 - those of the main process

        if util is not None:
            util._finalizer_registry.clear()  # noqa: SLF001 - as above
            util._run_after_forkers()  # noqa: SLF001 - there is no public equivalent


def end_helper_processes() -> None:
    """End the process pools that tasks have kept, as a process of `multiprocessing` does at its exit. This may block."""
    # Executors, such as those of concurrent.futures and joblib, register here. There is no public equivalent.
    for handler in reversed(getattr(threading, "_threading_atexits", ())):
        handler()
    util: Any = sys.modules.get("multiprocessing.util")
    if util is not None:
        util._exit_function()  # noqa: SLF001 - as above


def thread_names() -> list[str]:
    """Return the names of all other threads, including native threads unknown to Python."""
    names = [thread.name for thread in threading.enumerate() if thread is not threading.current_thread()]
    native = thread_count() - 1
    names.extend(f"native thread {number}" for number in range(1, native - len(names) + 1))
    return names


def install_debugger_signal() -> None:
    """Have SIGUSR2 open the remote debugger if ``CELERY_RDBSIG`` is set. Forked processes inherit that."""
    if os.environ.get("CELERY_RDBSIG"):
        from celeriac.worker.debugger import set_trace

        set_handler(Signals.SIGUSR2, lambda _signum, frame: set_trace(frame))


def require_descriptors(children: int) -> None:
    """Raise ImproperlyConfigured if a node cannot have the descriptors for this many children."""
    if shortage := descriptor_shortage(children):
        raise ImproperlyConfigured(f"{shortage}, or give fewer slots with -c")


@cache
def reset_signals_in_forks() -> None:
    """Give the processes that tasks fork the signal handling of a plain Python program. Idempotent.

    With the worker's handlers they would survive `multiprocessing.Process.terminate`, which `Pool.__exit__` waits for.
    Handlers that a task has installed are kept.
    """
    reset_in_forks(
        (*STOP_SIGNALS, Signals.SIGHUP, Signals.SIGUSR1, Signals.SIGUSR2, Signals.SIGWINCH, Signals.SIGVTALRM)
    )


def release_descriptors(descriptors: Collection[int]) -> None:
    """Close what these descriptors refer to. Their numbers stay taken, because objects still own them."""
    null = os.open(os.devnull, os.O_RDWR)
    for fd in descriptors:
        os.dup2(null, fd, inheritable=False)
    os.close(null)
