"""Prints, as JSON, the value of each expression in expressions.txt. The argument is the URL of a Redis server."""

import json
import logging
import sys
import time
from pathlib import Path
from unittest import mock

from celery import Celery, Signature, Task, chain, chord, group, maybe_signature, schedules, signals, signature
from celery.app.amqp import Queues
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import StampingVisitor
from celery.contrib.testing.worker import start_worker
from celery.contrib.testing import app as testing, mocks
from celery.events.state import State
from celery.worker import control, strategy
from celery.worker.request import Request
from kombu import Exchange, Queue

app = Celery("shop", broker="memory://", backend="cache+memory://", task_routes={"r.*": {"queue": "rq"}})
on_redis = Celery("other", broker="memory://", backend=sys.argv[1], set_as_current=False, task_serializer="yaml")
backend, redis = app.backend, on_redis.backend
seen = {}


@app.task
def add(a=1, b=1):
    return a + b


def plain(text):
    pass


@app.task(bind=True)
def stamps(self):
    return self.request.stamps, self.request.stamped_headers


@app.task(bind=True)
def replaced(self, **own):
    return self.replace(stamps.s().stamp(**own) if own else stamps.s())


class Base(Task):
    @classmethod
    def app_name(cls):
        return cls.app.main, cls._get_app().main


class Unregistered(Task):
    name = "unregistered"

    def run(self):
        return "ran"


@on_redis.task(base=Base)
def elsewhere():
    pass


@Signature.register_type()
class Tagged(Signature):
    def __init__(self, *args, **options):
        super().__init__(*args, subtask_type="Tagged", **options)

    @classmethod
    def from_dict(cls, d, app=None):
        made = cls(d["task"], d["args"], app=app)
        made.tag = "rebuilt"
        return made


class OwnStore(KeyValueStoreBackend):
    """A backend that is not the app's."""

    def __init__(self):
        super().__init__(app)
        self.values, self.parts = {}, []
        self.get, self.set = self.values.get, self.values.__setitem__

    def on_chord_part_return(self, request, state, result):
        self.parts.append(state)


class Visitor(StampingVisitor):
    def on_signature(self, sig, **headers):
        return {"visited": 1}


@signals.task_received.connect
def keep(sender, request, **_):
    if request.id == "first":
        time.sleep(0.2)  # the task waits for a slow receiver too
        seen.update(consumer=sender, worker=sender.controller, request=request)


def new_app(**attributes):
    return type("App", (Celery,), attributes)("new", broker="memory://", set_as_current=False)


def described(queue):
    return queue.name, queue.exchange.name, queue.exchange.type, queue.routing_key, queue.queue_arguments


def sent_headers(send):
    headers = {}
    receiver = signals.before_task_publish.connect(lambda **given: headers.update(given["headers"]), weak=False)
    send()
    signals.before_task_publish.disconnect(receiver)
    return headers


def online_then_offline(state):
    for kind in ("online", "offline"):
        state.event({"type": f"worker-{kind}", "hostname": "w", "timestamp": 1, "local_received": 1, "clock": 1})
    return [(worker.hostname, worker.alive) for worker in state.workers.values()]


def failing(function):
    try:
        1 / 0
    except ZeroDivisionError:
        return function()


def computing(expression, **options):
    def compute(self):
        return eval(expression)

    return app.task(compute, bind=True, shared=False, **options)


def retry_once(self):
    return self.request.retries or self.retry()


def with_name(self, value):
    return self.name, value


def raised(function):
    try:
        function()
    except Exception as error:
        return type(error).__name__


def evaluate(line):
    """Run the statements of a line, and return the value of the expression after the last semicolon."""
    statements, _, expression = line.rpartition("; ")
    names = {**globals(), **seen}
    try:
        exec(statements, names)
        return repr(eval(expression, names))
    except Exception as error:
        return f"raises {type(error).__name__}"


lines = [line for line in Path("expressions.txt").read_text().splitlines() if line and not line.startswith("#")]
with start_worker(app, perform_ping_check=False, time_limit=30) as started:
    add.s(2).set(task_id="first").stamp(tenant="a").delay().get(timeout=30)
    assert seen
    values = {line: evaluate(line) for line in lines}
print(json.dumps(values))
