#!/bin/sh
# In Celery 5.7.0, `request.stamps` has another shape in an eager run than in a worker. A worker gives a stamp as it was
# set, and an empty dictionary without stamps. `apply()` wraps each value in a list, and gives None without stamps. A task
# that reads its stamps can therefore pass its eager tests and fail in a worker.
# Seen: worker [{'tenant': 'a'}, {}]; eager [{'tenant': ['a']}, None]
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q --no-compile celery==5.7.0
"$folder/venv/bin/python" - <<'PROGRAM'
from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery(broker="memory://", backend="cache+memory://")


@app.task(bind=True)
def stamps(self):
    return self.request.stamps


def calls():
    stamped = stamps.s()
    stamped.stamp(tenant="a")
    return stamped, stamps.s()


eager = [call.apply().get() for call in calls()]
with start_worker(app, perform_ping_check=False):
    worker = [call.delay().get(timeout=30) for call in calls()]
print(f"worker {worker}; eager {eager}")
assert (worker, eager) == ([{"tenant": "a"}, {}], [{"tenant": ["a"]}, None])
PROGRAM
