"""A Django project in one module, with tasks of Django's task API."""

import os
import sys
from pathlib import Path

import django
from django.conf import settings
from django.dispatch import receiver

from celeriac import Celeriac, current_task

BACKEND = "celeriac.contrib.django.backend.CeleriacBackend"
settings.configure(
    TASKS={
        "default": {"BACKEND": BACKEND, "QUEUES": ["default", "reports"]},
        "inline": {"BACKEND": "django_tasks.backends.immediate.ImmediateBackend"},
    }
)
django.setup()

from django_tasks import task  # noqa: E402 - it reads the settings
from django_tasks.signals import task_finished  # noqa: E402 - as above

app = Celeriac("shop")
app.conf.task_queue_max_priority = 10
if "amqp" not in os.environ.get("CELERY_BROKER_URL", ""):  # RabbitMQ keeps no order by key
    app.conf.task_annotations = {"shop.post": {"ordered_by": "account"}}
app.conf.beat_schedule = {"report": {"task": "shop.report", "schedule": 0.2}}


def note(*values):
    with Path("runs").open("a") as file:
        file.write(" ".join(map(str, values)) + "\n")


@task(takes_context=True)
def job(context):
    note(context.task_result.task.priority)


@task(takes_context=True, priority=7, queue_name="reports")
def report(context):
    sent, result = current_task.request.delivery_info, report.get_result(context.task_result.id)
    note(sent["routing_key"], sent["priority"], result.task.priority, result.status)


@task(takes_context=True)
def post(context, account: int):
    note(account)


@task(backend="inline")
def double(number):
    return 2 * number


def triple(number):
    return 3 * number


triple_later = task(triple)


@task
def leave():
    sys.exit(3)


@receiver(task_finished)
def note_exit(task_result, **_):
    if task_result.task.name == "leave":
        note(task_result.status, task_result.errors[0].exception_class_path)
