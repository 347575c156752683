import os

from celery import Celery
from celery.schedules import crontab
from celery.task import PeriodicTask, periodic_task
from redbeat import RedBeatScheduler

app = Celery("jobs")
app.conf.redbeat_redis_url = os.environ["REDBEAT_URL"]
app.conf.beat_max_loop_interval = 0.2
app.conf.redbeat_lock_timeout = 600  # the default of five loop intervals would expire on a busy machine
app.conf.beat_schedule = {
    "static": {"task": "jobs.note", "schedule": 0.2, "args": ["static"]},
    "nightly": {"task": "jobs.note", "schedule": crontab(hour=3, minute="*/20"), "args": ["nightly"]},
}


@app.task
def note(name):
    open(f"ran-{name}", "w").close()


@periodic_task(run_every=0.2)
def decorated():
    note("decorated")


class Old(PeriodicTask):
    run_every = 0.2

    def run(self):
        note("class")


class Scheduler(RedBeatScheduler):
    def apply_async(self, entry, **kwargs):
        note("subclass")
        return super().apply_async(entry, **kwargs)
