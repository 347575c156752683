"""The app of workers whose pool is resized or customized."""

from __future__ import annotations

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from celeriac import Celeriac
from celeriac.concurrency import Autoscaler, BasePool, PreforkPool, apply_target
from celeriac.exceptions import SoftTimeLimitExceeded

app = Celeriac("scaling_jobs")


def note(name: str, text: object = "") -> None:
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


@app.task
def hold(name):
    """Wait until the test creates a file."""
    note(name, os.getpid())
    try:
        while not Path(f"{name}.go").exists():
            time.sleep(0.02)
    except SoftTimeLimitExceeded:
        return "soft limit"
    return os.getpid()


@app.task
def thread_name():
    return threading.current_thread().name


class FileAutoscaler(Autoscaler):
    """Reads the wanted size from a file, and fails while there is none."""

    @property
    def qty(self):
        note("scaler-thread", threading.current_thread().name)
        return int(Path("wanted").read_text())


class ExecutorPool(BasePool):
    def on_start(self):
        note("pool", f"start {self.limit} {self.app.main}")
        self.executor = ThreadPoolExecutor(self.limit, "own")

    def on_apply(self, target, args=None, kwargs=None, callback=None, accept_callback=None, **_):
        return self.executor.submit(apply_target, target, args, kwargs, callback, accept_callback)

    def on_stop(self):
        self.executor.shutdown()
        note("pool", "stop")


class NotingPool(PreforkPool):
    def on_apply(self, target, args=(), kwargs=None, **options):
        note("pool", args[0])
        super().on_apply(target, args, kwargs, **options)
