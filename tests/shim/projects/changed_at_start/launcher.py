"""Starts a worker with the options of Celery's command, and notes whether its pid file keeps a second from starting."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from celery import Celery, signals
from celery.concurrency import get_implementation

app = Celery("launcher")
pidfile = Path("worker.pid")
main_pid = os.getpid()
unset = {"detach": False, "uid": None, "gid": None, "umask": None}


@signals.worker_ready.connect
def try_another(**_):
    holds_own_id = int(pidfile.read_text()) == main_pid
    second = subprocess.run([sys.executable, __file__], capture_output=True, check=False)
    Path("seen").write_text(f"{holds_own_id} {second.returncode}")
    os.kill(main_pid, signal.SIGTERM)


pool = get_implementation("prefork")
worker = app.Worker(pidfile=str(pidfile), pool_cls=pool, concurrency=1, quiet=True, without_mingle=True, **unset)
worker.start()
sys.exit(worker.exitcode)
