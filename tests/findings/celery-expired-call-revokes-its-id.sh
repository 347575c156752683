#!/bin/sh
# Celery 5.7.0: once a call has expired, the worker discards later calls with that task_id, although they have no expiry and
# nothing was revoked. So one late run stops a periodic entry that has a fixed task_id.
# Seen: of the calls first, expired, later and last, these ran: first, last
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/python -m pip install -q --no-compile 'celery==5.7.0'
venv/bin/python - <<'PROGRAM'
import time

from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery("jobs", broker="memory://", backend="cache+memory://")
runs = []


@app.task
def note(name):
    runs.append(name)


note.apply_async(["first"], task_id="report")
note.apply_async(["expired"], task_id="report", expires=1)
note.apply_async(["later"], task_id="report")
last = note.delay("last")
time.sleep(2)
with start_worker(app, perform_ping_check=False, shutdown_timeout=60):
    last.get(60)
print("of the calls first, expired, later and last, these ran:", ", ".join(runs))
assert runs == ["first", "last"]
PROGRAM
