#!/bin/sh
# With Celery 5.7.0 and django-celery-beat 2.9.0, one scheduler sends a daily task twice if another row is saved twice
# in quick succession: before a tick reads the table, and before the same tick rebuilds its heap.
# Seen: sends after 1 and 2 edits: [1, 2]
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/python -m pip install -q --no-compile django-celery-beat==2.9.0 celery==5.7.0 django==5.2.20
cat >program.py <<'PROGRAM'
from datetime import timedelta

import django
from celery import Celery
from django.conf import settings
from django.core.management import call_command
from django.utils import timezone

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}
settings.configure(INSTALLED_APPS=["django_celery_beat"], DATABASES={"default": database}, TIME_ZONE="UTC")
django.setup()
call_command("migrate", verbosity=0)
from django_celery_beat.models import IntervalSchedule, PeriodicTask
from django_celery_beat.schedulers import DatabaseScheduler

daily = IntervalSchedule.objects.create(every=1, period="days")
PeriodicTask.objects.create(name="due", task="due", interval=daily)
other = PeriodicTask.objects.create(name="other", task="other", interval=daily)


class Observed(DatabaseScheduler):
    edits = 0
    sends = 0

    def schedule_changed(self):
        if self.edits:
            self.edits -= 1
            other.save()
        return super().schedule_changed()

    def send_task(self, name, *args, **kwargs):
        self.sends += name == "due"
        return super().send_task(name, *args, **kwargs)


counts = []
for edits in 1, 2:
    PeriodicTask.objects.filter(name="due").update(last_run_at=timezone.now())
    scheduler = Observed(Celery(broker="memory://"))
    scheduler.tick()
    PeriodicTask.objects.filter(name="due").update(last_run_at=timezone.now() - timedelta(hours=25))
    scheduler.edits = edits
    for _ in range(6):
        scheduler.tick()
    scheduler.close()
    counts.append(scheduler.sends)
print("sends after 1 and 2 edits:", counts)
assert counts == [1, 2]
PROGRAM
venv/bin/python program.py
