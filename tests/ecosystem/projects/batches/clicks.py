"""Batch tasks as the documentation of celery-batches shows them."""

import os
import pathlib
import signal
import sys

from celery import Celery, current_task, shared_task
from celery.signals import task_postrun, task_prerun, task_received
from celery_batches import Batches

URL = f"sqlite:///{pathlib.Path('celeriac.db').absolute()}"
app = Celery("clicks", broker=URL, backend=URL)
app.conf.update(task_acks_late=False, task_track_started=True, result_extended=True)


@task_received.connect
def note_received(request, **_):
    with pathlib.Path("received").open("a") as file:
        print(request.id, file=file)


@task_prerun.connect
@task_postrun.connect
def note_run(signal, task, args, **_):
    if task.name == "clicks.by_count":
        with pathlib.Path("signals").open("a") as file:
            print(signal.name, len(args[0]), file=file)


def answer(requests):
    numbers = sorted(request.args[0] for request in requests)
    for request in requests:
        current_task.backend.mark_as_done(request.id, numbers, request=request)


@app.task(base=Batches, flush_every=3, flush_interval=3600)
def by_count(requests):
    answer(requests)


@app.task(base=Batches, flush_every=1200, flush_interval=3600)
def many(requests):
    app.backend.mark_as_done("many", len(requests))


@shared_task(base=Batches, flush_every=100, flush_interval=0.3, bind=True)
def by_time(self, requests):
    for request in requests:
        seen = [request.name, request.args, request.kwargs, request.request_dict.get("tenant")]
        self.backend.mark_as_done(request.id, [*seen, request.delivery_info["routing_key"]], request=request)


@app.task(base=Batches, flush_every=2, flush_interval=3600)
def faulty(requests):
    for request in sorted(requests, key=lambda request: request.args):
        if request.args[0] == "mark":
            app.backend.mark_as_failure(request.id, KeyError("marked"), request=request)
        elif request.args[0] == "raise":
            raise ValueError("a bad batch")
        elif request.args[0] == "exit":
            sys.exit(3)
        elif request.args[0] == "die":
            os.kill(os.getpid(), signal.SIGKILL)
        else:
            app.backend.mark_as_done(request.id, "fine", request=request)


@app.task
def plain():
    return "plain"
