import os
import time

from redbeat import RedBeatSchedulerEntry
from redbeat.schedulers import get_redis
from redbeat.schedules import rrule

from jobs import app


def wait(*names):
    while not all(os.path.exists(f"ran-{name}") for name in names):
        time.sleep(0.05)


wait("static", "decorated", "class", "subclass")
RedBeatSchedulerEntry("added", "jobs.note", 0.2, args=["added"], app=app).save()
RedBeatSchedulerEntry("rule", "jobs.note", rrule("SECONDLY"), args=["rule"], app=app).save()
wait("added", "rule")
print(RedBeatSchedulerEntry.from_key("redbeat:added", app=app).total_run_count > 0)
print(sorted(RedBeatSchedulerEntry.from_key("redbeat:nightly", app=app).schedule.minute))
print(get_redis(app).exists("redbeat::lock"))
