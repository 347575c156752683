"""Receiving events with the methods of kombu's `ConsumerMixin`."""

import pytest

from shim.conftest import PYTHON
from support.paths import celery_python
from support.processes import run_python

pytestmark = pytest.mark.slow

MONITOR = """
import sys
from celery import Celery

app = Celery(broker=sys.argv[1])
seen = []

def receiver_that_sends(kind):
    def stop(event):
        seen.append(event["type"])
        receiver.should_stop = True

    def send():
        with app.events.default_dispatcher() as dispatcher:
            dispatcher.send(kind)

    receiver = app.events.Receiver(app.connection(), handlers={kind: stop})
    receiver.on_iteration = send
    return receiver

print({*receiver_that_sends("probe-consumed").consume(limit=None, timeout=40)})
receiver_that_sends("probe-run").run()
receiver_that_sends("probe-captured").capture(timeout=40)
print(*dict.fromkeys(seen))
"""


def test_a_monitor_consumes_or_runs_and_is_called_between_its_waits(tmp_path, redis_url):
    for python in filter(None, (PYTHON, celery_python())):
        done = run_python(["-c", MONITOR, redis_url], cwd=tmp_path, python=python)

        assert done.stdout == "{None}\nprobe-consumed probe-run probe-captured\n", (python, done.stderr)
