"""An application that changes its configuration in each signal and hook of a worker's and of beat's start.

Each of these moments adds a queue, a route, a module, a content type and a periodic task with its own name, and sets
the numbers to values of its own. One start therefore shows which moments have an effect. The variable WAY chooses
whether the settings or the objects are changed, and the variable MOMENTS may limit the moments.
"""

import json
import os
import subprocess
import time
from functools import partial
from pathlib import Path

from celery import Celery, bootsteps, signals
from celery.apps.worker import Worker as BaseWorker
from celery.loaders.app import AppLoader
from kombu import Exchange, Queue
from kombu.serialization import register

MOMENTS = """import_modules on_worker_init on_before_init celeryd_init on_after_init worker_init
after_setup_logger step_init step_create on_start celeryd_after_setup worker_before_create_process worker_process_init
step_start consumer_step_start worker_ready beat_init beat_embedded_init""".split()  # noqa: SIM905
"""In the order in which Celery reaches them."""
CHOSEN = os.environ.get("MOMENTS", "").split() or MOMENTS
WAY = os.environ.get("WAY", "settings")


def number_of(moment):
    return MOMENTS.index(moment) + 1


def limit_of(moment):
    return 1 + number_of(moment) / 64


def queue(name):
    return Queue(name, Exchange(name), routing_key=name)


def entry(moment):
    return {"task": "jobs.note", "schedule": 0.5, "args": [moment]}


def change_settings(moment, _worker):
    conf = app.conf
    conf.task_queues.append(queue(moment))
    conf.task_routes[f"routed.{moment}"] = {"queue": "routed"}
    conf.imports.append(f"module_{moment}")
    conf.accept_content.append(moment)
    conf.beat_schedule[moment] = entry(moment)
    # An assignment makes the app read all settings again, which would hide that it has missed the changes above.
    if number_of(moment) <= number_of("worker_init"):
        conf.worker_concurrency = number_of(moment)
        conf.worker_prefetch_multiplier = number_of(moment)
        conf.task_time_limit = limit_of(moment)


def change_objects(moment, worker):
    app.amqp.queues.select_add(moment)
    app.add_periodic_task(0.5, note.s(moment), name=moment)
    if worker is not None:
        worker.concurrency = number_of(moment)
        worker.prefetch_multiplier = number_of(moment)
        worker.time_limit = limit_of(moment)


def assign_queues(moment, _worker):
    app.amqp.queues = [queue("celery"), queue(moment)]
    app.conf.imports = ["absent_module"]  # Celery does not import it, so it is no error


def refuse_json(_moment, _worker):
    app.conf.accept_content = ["msgpack"]


def sign(_moment, _worker):
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout own.key -out own.pem -subj /CN=worker"
    subprocess.run(command.split(), check=True, capture_output=True)
    app.conf.update(task_serializer="auth", accept_content=["auth"])
    app.setup_security(key="own.key", cert="own.pem", store="*.pem")


def store(_moment, worker):
    app.conf.accept_content = ["application/json"]
    for name in ("autoscale", "consumer_cls", "pool_cls", "scheduler", "statedb", "task_events", "time_limit"):
        setattr(worker, name, object())


def keep_results(moment, worker):
    if moment == "celeryd_init":
        worker.hostname = "scanner@site"
    else:
        app.conf.update(result_backend=app.conf.broker_url, result_expires=30 * 86400, result_extended=True)


WAYS = {
    "results": keep_results,
    "settings": change_settings,
    "objects": change_objects,
    "assignment": assign_queues,
    "refusal": refuse_json,
    "signing": sign,
    "storing": store,
}


def reach(moment):
    if moment in CHOSEN:
        WAYS[WAY](moment, workers[0] if workers else None)


class Loader(AppLoader):
    def on_worker_init(self):
        reach("on_worker_init")


class App(Celery):
    Worker = property(lambda self: partial(Worker, app=self))


app = App("jobs", loader=Loader)
app.conf.update(task_queues=[queue("celery")], task_routes={}, imports=[], accept_content=["json"], beat_schedule={})
workers = []


class Worker(BaseWorker):
    def on_before_init(self, **options):
        workers.append(self)
        reach("on_before_init")
        super().on_before_init(**options)

    def on_after_init(self, **options):
        super().on_after_init(**options)
        reach("on_after_init")

    def on_start(self):
        reach("on_start")
        super().on_start()


class WorkerStep(bootsteps.StartStopStep):
    def __init__(self, worker, **options):
        reach("step_init")

    def create(self, worker):
        reach("step_create")

    def start(self, worker):
        reach("step_start")


class ConsumerStep(bootsteps.StartStopStep):
    requires = ("celery.worker.consumer.tasks:Tasks",)

    def start(self, consumer):
        reach("consumer_step_start")


app.steps["worker"].add(WorkerStep)
app.steps["consumer"].add(ConsumerStep)


@signals.worker_ready.connect
def note_prefetch(sender, **_):
    Path("prefetch").write_text(str(sender.qos.value))


@app.task(ignore_result=True)
def note(moment):
    with Path(f"sent_{moment}").open("a") as file:
        file.write("x")


@app.task
def echo(value):
    return value


@app.task(bind=True)
def node_name(self):
    return self.request.hostname


@app.task
def hang():
    time.sleep(600)


@app.task
def routed():
    """Return the moments whose routes apply to the calls that a task sends."""
    keys = {}

    def record(sender, routing_key, **_):
        keys[sender] = routing_key

    signals.before_task_publish.connect(record)
    for moment in MOMENTS:
        app.send_task(f"routed.{moment}", ignore_result=True)
    return [moment for moment in MOMENTS if keys[f"routed.{moment}"] == "routed"]


for name in MOMENTS:
    register(name, json.dumps, json.loads, f"application/x-{name}", "utf-8")
    signal = getattr(signals, name, None)
    if signal is not None:
        signal.connect(lambda name=name, **_: reach(name), weak=False)
