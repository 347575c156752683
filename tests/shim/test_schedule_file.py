"""The default schedulers of real Celery and of the compatibility package take turns in one folder."""

from __future__ import annotations

import os

import pytest

from support.paths import SHIM_PYTHON, celery_python
from support.processes import run_python

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
from datetime import timedelta

from celery import Celery, beat, signals
from celery.schedules import crontab
from kombu import Queue

app = Celery("jobs", broker="memory://")
app.conf.timezone = "Asia/Tokyo"
app.conf.beat_schedule = {
    "daily": {"task": "daily", "schedule": timedelta(days=1), "options": {"queue": Queue("slow")}},
    "weekly": {"task": "weekly", "schedule": timedelta(days=7), "options": {"link": app.signature("next")}},
    "leap": {"task": "leap", "schedule": crontab(0, 0, day_of_month=29, month_of_year=2)},
}
signals.after_task_publish.connect(lambda sender, **_: print(sender), weak=False)
scheduler = beat.Service(app).scheduler
if sys.argv[1] == "age":
    for name in ("daily", "weekly"):
        scheduler.schedule[name].last_run_at -= timedelta(hours=25)
else:
    for _ in range(5):
        scheduler.tick()
scheduler.close()
"""


@pytest.mark.never_rerun
@pytest.mark.skipif(celery_python() is None, reason="no environment with the real Celery")
def test_a_run_that_is_due_at_a_switch_is_sent_and_a_rollback_does_not_repeat_it(tmp_path):
    def sent_by(python, action):
        done = run_python(["-c", PROGRAM, action], cwd=tmp_path, env=dict(os.environ), python=python)
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    sent_by(celery_python(), "age")
    assert sent_by(SHIM_PYTHON, "tick") == ["daily"]
    assert sent_by(celery_python(), "tick") == []
