"""Prints how often a due task is sent, for each pattern of edits between the scheduler's first reads of its table."""

from datetime import timedelta
from itertools import product

import django
from celery.signals import after_task_publish
from django.core.management import call_command
from django.utils import timezone
from jobs import app

django.setup()
call_command("migrate", "django_celery_beat", verbosity=0)
from django_celery_beat.models import IntervalSchedule, PeriodicTask
from django_celery_beat.schedulers import DatabaseScheduler

app.conf.beat_schedule = {}
daily = IntervalSchedule.objects.create(every=1, period="days")
PeriodicTask.objects.create(name="due", task="due", interval=daily)
edited = PeriodicTask.objects.create(name="edited", task="edited", interval=daily)
sent = []
after_task_publish.connect(lambda sender, **_: sent.append(sender), weak=False)


class Interrupted(DatabaseScheduler):
    edits = iter(())

    def schedule_changed(self):
        if next(self.edits, False):
            edited.save()
        return super().schedule_changed()


for pattern in product((True, False), repeat=4):
    PeriodicTask.objects.filter(name="due").update(last_run_at=timezone.now() - timedelta(hours=25))
    scheduler = Interrupted(app)
    scheduler.edits = iter(pattern)
    for _ in range(6):
        scheduler.tick()
    scheduler.close()
    print(sent.count("due"))
    sent.clear()
