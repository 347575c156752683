import os
import sys
from pathlib import Path

from celery import Celery, signals
from celery.utils.log import LoggingProxy

app = Celery("plant", broker=os.environ["CELERY_BROKER_URL"], backend=os.environ["CELERY_RESULT_BACKEND"])


@app.task
def report():
    sys.stdout.encoding = "ascii"
    sys.stdout.write(b"as bytes\n")
    print("without an end", end="")
    lines = Path("worker.log").read_text().splitlines()
    logged = [line.rpartition("] ")[2] for line in lines if line.endswith(("as bytes", "without an end"))]
    return [isinstance(sys.stdout, LoggingProxy), sys.stdout.name, sys.stdout.mode, sys.stdout.logger.name, len(logged)]


@signals.worker_shutting_down.connect
def note_shutdown(how, exitcode, **_):
    Path("shutdown").write_text(f"{how} {exitcode}")
