"""An app that registers its decorated tasks once more, and has a step and a receiver that look around early."""

import time
from pathlib import Path

from celery import Celery, bootsteps
from celery.signals import task_prerun

app = Celery("archive")
WAYS = {
    "register": lambda task: app.tasks.register(task),
    "register_task": app.register_task,
    "item": lambda task: app.tasks.__setitem__(task.name, task),
    "update": lambda task: app.tasks.update({task.name: task}),
    "setdefault": lambda task: app.tasks.setdefault(task.name, app.tasks.pop(task.name) and task),
}
seen_before_start = []


def declare(way):
    def own_id(self):
        return self.request.id

    return app.task(bind=True, name=way)(own_id)


@app.task(autoretry_for=(ConnectionError,), default_retry_delay=0.1)
def deliver():
    if not Path("tried").exists():
        Path("tried").touch()
        raise ConnectionError
    return "delivered"


@app.task(bind=True, track_started=True)
def tracked(self):
    for _ in range(3000):
        if (state := app.AsyncResult(self.request.id).state) != "PREPARING":
            break
        time.sleep(0.01)
    return [*seen_before_start, state]


@task_prerun.connect
def prepare(task_id, task, **_):
    if task.name == tracked.name:
        time.sleep(0.2)  # an earlier write of STARTED would have arrived by now
        seen_before_start.append(app.AsyncResult(task_id).state)
        app.backend.store_result(task_id, None, "PREPARING")


class Health(bootsteps.StartStopStep):
    def __init__(self, worker, **options):
        parts = (f"{name} {getattr(worker, name, None)}" for name in ("pool", "autoscaler"))
        Path("health").write_text(", ".join(parts))


app.steps["worker"].add(Health)
tasks = {way: declare(way) for way in WAYS}
for way, register in WAYS.items():
    register(tasks[way])
app.tasks.register(deliver)
