"""The demo's survey as a running service, so that `make console` has something to show.

For each folder, a workflow surveys the files, sums them up and publishes a report. Some tasks fail on real input:
`count_functions` meets files that are not valid Python. The outage of `publish` is simulated, and so are the
incidents to practise on: `price`, `export`, `upload`, `statement` and `thumbnail`.
"""

from __future__ import annotations

import ast
import logging
import os
import random
import socket
import tempfile
import time
import zipfile
from collections import Counter
from pathlib import Path
from typing import Any

from survey import Answer, app, survey

from celeriac import Task, chord
from celeriac.schedules import crontab
from celeriac.signals import task_prerun

THUMBNAILS: dict[int, bytes] = {}

app.conf.update(
    worker_task_history=True,
    worker_shutdown_grace_s=1,
    task_routes={"survey.file": {"queue": "files"}, "survey.count_functions": {"queue": "files"}},
    task_default_queue="reports",
    warning_queue_age_s={"exports": 30},
    warning_webhook_url=os.environ.get("SURVEY_WEBHOOK"),
    beat_schedule={
        "disk-usage": {"task": "survey.disk_usage", "schedule": 20},
        "hourly-digest": {"task": "survey.notify", "schedule": crontab(minute=0), "args": ("digest",)},
        "weekly-digest": {"task": "survey.notify", "schedule": "30 7 * * mon", "args": ("weekly digest",)},
    },
)


@task_prerun.connect
def enter_folder(**_: Any) -> None:
    """Make the paths that tasks get relative to the surveyed folder, so that they are short enough to read."""
    os.chdir(os.environ.get("SURVEY_FOLDER", "."))


@app.task(name="survey.count_functions")
def count_functions(path: str) -> int:
    """Count the functions in a Python file."""
    tree = ast.parse(Path(path).read_bytes(), path)
    return sum(isinstance(node, ast.FunctionDef) for node in ast.walk(tree))


@app.task(name="survey.summarize")
def summarize(answers: list[Answer], folder: str) -> dict[str, Any]:
    """Sum up the surveys of one folder."""
    languages = Counter(answer["language"] for answer in answers)
    return {"folder": folder, "lines": sum(answer["lines"] for answer in answers), "languages": dict(languages)}


@app.task(name="survey.publish", autoretry_for=(ConnectionError,), retry_backoff=4, max_retries=2)
def publish(summary: dict[str, Any]) -> str:
    """Pretend to upload a report to a server that is often down."""
    time.sleep(random.uniform(0.1, 0.6))
    if random.random() < 0.4:
        raise ConnectionError("the report server does not answer")
    return f"{summary['folder']}: {summary['lines']:,} lines"


@app.task(name="survey.notify", rate_limit="12/m")
def notify(text: str) -> str:
    """Stand in for a message to a person, of which there may be only a few a minute."""
    return text


@app.task(name="survey.archive", bind=True)
def archive(self: Task[Any, int], folder: str) -> int:
    """Compress the files of a folder, slowly enough to watch, and return the size."""
    paths = [path for path in sorted(Path(folder).iterdir()) if path.is_file()][:90]
    with tempfile.TemporaryFile() as file, zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as zipped:
        for done, path in enumerate(paths):
            self.progress(done, len(paths), path.name)
            zipped.write(path, path.name)
            time.sleep(0.5)
        return file.tell()


@app.task(name="survey.verify", acks_on_failure_or_timeout=False)
def verify(path: str) -> int:
    """Check that a file is there. A failure becomes a dead letter, which can be retried from the console."""
    return Path(path).stat().st_size


@app.task(name="survey.disk_usage")
def disk_usage() -> int:
    """Return the free bytes of the working directory's disk."""
    disk = os.statvfs(".")
    return disk.f_bavail * disk.f_frsize


@app.task(name="survey.price", queue="files")
def price(order: int, tenant: str, fixed_file: str) -> int:
    """Fail, as after a bad deploy, until `fixed_file` exists."""
    if Path(fixed_file).exists():
        return order % 90
    if tenant == "initech":
        raise PermissionError("the price list of initech cannot be read")
    raise KeyError("currency")


@app.task(name="survey.invoice")
def invoice(prices: list[int]) -> int:
    """Add up prices."""
    return sum(prices)


@app.task(name="survey.export", queue="exports")
def export(order: int, tenant: str) -> str:
    """Take longer than there is between two of these tasks."""
    time.sleep(0.5)
    return f"{tenant}/{order}.csv"


@app.task(name="survey.upload", queue="files")
def upload(name: str) -> bytes:
    """Wait, without a timeout, for a server that never answers."""
    ours, _server = socket.socketpair()
    logging.getLogger(__name__).warning("uploading %s", name)
    return ours.recv(1)


@app.task(name="survey.statement", stats_by="tenant")
def statement(tenant: str) -> str:
    """Be slow for one of several hundred tenants."""
    time.sleep(random.uniform(0.01, 0.03) * (30 if tenant == "globex" else 1))
    return f"{tenant}.pdf"


@app.task(name="survey.thumbnail", queue="files")
def thumbnail(number: int) -> int:
    """Keep each picture in a cache that is never emptied."""
    THUMBNAILS[number] = os.urandom(2 * 2**20)
    return len(THUMBNAILS)


def survey_folder(folder: str, paths: list[str]) -> None:
    """Send the workflow for one folder."""
    (chord([survey.s(path) for path in paths], summarize.s(folder)) | publish.s() | notify.s()).delay()
