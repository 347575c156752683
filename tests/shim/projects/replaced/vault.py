"""An app that replaces methods of Celery's classes, and registers a serializer for application/json."""

import base64
import json
import logging.config
import os
from fractions import Fraction

from celery import Celery
from celery.backends.base import Backend
from celery.worker.request import Request
from kombu.serialization import register


def note(text):
    with open("notes.txt", "a") as file:
        print(text, file=file)


plain_encode, plain_decode = Backend.encode, Backend.decode
Backend.encode = lambda self, data: base64.b64encode(plain_encode(self, data).encode())
Backend.decode = lambda self, payload: plain_decode(self, base64.b64decode(payload))

if os.environ.get("STORING"):
    store_result, mark_as_done = Backend.store_result, Backend.mark_as_done

    def noting_store(self, task_id, result, state, *args, **options):
        note(f"stored {state}")
        return store_result(self, task_id, result, state, *args, **options)

    def noting_done(self, task_id, result, request=None, *args, **options):
        note(f"done {request.task}")
        return mark_as_done(self, task_id, result, request, *args, **options)

    Backend.store_result, Backend.mark_as_done = noting_store, noting_done

on_failure = Request.on_failure


def noting_failure(self, exc_info, *args, **options):
    note(f"failed {self.name} {type(exc_info.exception).__name__}")
    return on_failure(self, exc_info, *args, **options)


Request.on_failure = noting_failure


def read(text):
    return json.loads(text, object_hook=lambda part: Fraction(part["fraction"]) if "fraction" in part else part)


register("rich", lambda value: json.dumps(value, default=lambda part: {"fraction": str(part)}), read, "application/json")

app = Celery("vault")
app.conf.worker_hijack_root_logger = False
logging.config.dictConfig(
    {
        "version": 1,
        "filters": {"celery": {"name": "celery"}},
        "formatters": {"name": {"format": "%(name)s %(message).12s"}},
        "handlers": {
            "file": {"class": "logging.FileHandler", "filename": "queue.log", "filters": ["celery"], "formatter": "name"}
        },
        "loggers": {"celery": {"handlers": ["file"], "level": "INFO"}},
    }
)


@app.task(bind=True, serializer="rich")
def describe(self, value):
    return f"confidential {value!r} on {self.request.hostname}"


@app.task
def join(texts):
    return len(texts)


@app.task
def fail():
    raise KeyError("confidential")
