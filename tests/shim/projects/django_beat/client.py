import os
import time
from datetime import timedelta

import django

import jobs  # noqa: F401

django.setup()

from django.contrib.auth.models import User
from django.test import Client
from django.utils import timezone
from django_celery_beat.models import ClockedSchedule, CrontabSchedule, PeriodicTask


def wait(*names):
    while not all(os.path.exists(f"ran-{name}") for name in names):
        time.sleep(0.05)


def add(name, **fields):
    return PeriodicTask.objects.create(name=name, task="jobs.note", args=f'["{name}"]', **fields)


wait("static")
earlier = timezone.now() - timedelta(minutes=5)
minutely = CrontabSchedule.objects.create(timezone="Asia/Tokyo")
add("once", clocked=ClockedSchedule.objects.create(clocked_time=timezone.now()), one_off=True)
add("overdue", crontab=minutely, last_run_at=earlier)
add("later", crontab=minutely, start_time=timezone.now() + timedelta(days=1))
wait("once", "overdue")

browser = Client()
browser.force_login(User.objects.create(username="admin", is_staff=True, is_superuser=True))
nightly = PeriodicTask.objects.get(name="nightly")
page = "/admin/django_celery_beat/periodictask/"
print('<option value="jobs.note"' in browser.get(f"{page}{nightly.pk}/change/").content.decode())
browser.post(page, {"action": "run_tasks", "_selected_action": [nightly.pk]})
wait("nightly")
print(nightly.crontab, os.path.exists("ran-later"))
