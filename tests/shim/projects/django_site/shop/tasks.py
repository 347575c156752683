import os

import os
from contextvars import ContextVar
from celery import shared_task, signals
from celery.contrib.django.task import DjangoTask
from django.db import connection, transaction
from django_celery_results.models import TaskResult

tenant = ContextVar("tenant", default=None)


@signals.worker_init.connect
def query_in_the_main_process(**kwargs):
    TaskResult.objects.count()


@shared_task(base=DjangoTask)
def finds_an_open_connection():
    was_open = connection.connection is not None
    TaskResult.objects.count()
    return was_open


@shared_task
def add(x, y):
    return x + y


@shared_task
def push(password, device_token):
    pass


@shared_task
def swap_tenant(name):
    previous = tenant.get()
    tenant.set(name)
    return previous


@shared_task
def total(values):
    return sum(values)


@shared_task
def fail():
    raise KeyError("missing")


class ApiError(Exception):
    def __init__(self, status=500):
        self.status = status

    def __str__(self):
        return f"status {self.status}"


@shared_task
def decline():
    raise ApiError(status=402)


@shared_task
async def count_rows():
    return await TaskResult.objects.acount() >= 0


@shared_task(bind=True, track_started=True)
async def report_progress(self):
    first = self.AsyncResult(self.request.id).state
    self.update_state(state="HALFWAY")
    return [first, self.AsyncResult(self.request.id).state]


class RolledBack(DjangoTask):
    def __call__(self):
        with transaction.atomic():
            written = super().__call__()
            transaction.set_rollback(True)
        return [written, TaskResult.objects.filter(task_id="draft").count()]


@shared_task(base=RolledBack)
async def write_row():
    await TaskResult.objects.acreate(task_id="draft")
    return await TaskResult.objects.filter(task_id="draft").acount()


@shared_task(bind=True)
def invert(self, marker_id, number, dies=False):
    if dies and self.request.attempt == 1:
        self.backend.store_result(self.request.id, "before the kill", "SUCCESS", request=self.request)
        os._exit(1)
    add.apply_async((0, 0), task_id=marker_id)  # the worker has one slot, so this ends later
    return 1 / number
