#!/bin/sh
# A worker of Celery 5.7.0 calls on_accepted and on_failure of a task's Request subclass, but not its on_success.
# Seen: ['on_accepted', 'on_accepted', 'on_failure'] for one task that succeeds and one that fails
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/python -m pip install -q --no-compile celery==5.7.0
cat >program.py <<'PROGRAM'
from celery import Celery
from celery.contrib.testing.worker import start_worker
from celery.worker.request import Request

app = Celery(broker="memory://", backend="cache+memory://")
calls = []


def noting(name):
    def hook(self, *args, **kwargs):
        calls.append(name)
        return getattr(Request, name)(self, *args, **kwargs)

    return hook


Noting = type("Noting", (Request,), {name: noting(name) for name in ("on_accepted", "on_success", "on_failure")})


@app.task(Request=Noting, throws=(ZeroDivisionError,))
def invert(number):
    return 1 / number


with start_worker(app, perform_ping_check=False):
    assert invert.delay(2).get(timeout=60) == 0.5
    invert.delay(0).get(timeout=60, propagate=False)
print(calls)
assert calls == ["on_accepted", "on_accepted", "on_failure"]
PROGRAM
venv/bin/python program.py
