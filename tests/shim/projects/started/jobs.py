"""An application that restores its cancellations when its worker starts, and keeps the output of its tasks."""

import logging
import os
import time

from celery import Celery, signals
from celery.app import trace
from celery.utils.log import get_task_logger
from celery.worker import state

app = Celery("jobs", broker=os.environ["CELERY_BROKER_URL"], backend=os.environ["CELERY_RESULT_BACKEND"])
kept = []
trace.LOG_SUCCESS = "%(name)s is done"
trace.LOG_FAILURE = "%(name)s %(description)s and failed"


class Keep(logging.Handler):
    def emit(self, record):
        kept.append([record.name, record.getMessage().strip()])


@signals.celeryd_after_setup.connect
def set_up(**_):
    for name in "celery.task", "celery.redirected":
        logging.getLogger(name).addHandler(Keep())
    state.revoked.update(["before-start", "wanted"])
    state.revoked.discard("wanted")


@signals.worker_ready.connect
def restore(sender, **_):
    assert [queue.name for queue in sender.task_consumer.queues] == ["celery"]
    time.sleep(0.5)  # long enough for a worker that does not wait to run the tasks
    state.revoked.update(["when-ready"])
    state.revoked_stamps["tenant"] = ["gone"]


@app.task
def work():
    return "ran"


@app.task
def revoke(task_id, tenant):
    state.revoked.add(task_id)
    state.revoked_stamps.update({"tenant": tenant})
    return [task_id in state.revoked, "other" in state.revoked]


@app.task
def divide():
    return 1 / 0


@app.task
def talk():
    get_task_logger("jobs").info("logged")
    print("printed")
    return [line for line in kept if line[1] in {"logged", "printed"}]


@app.task(bind=True)
def inspected(self):
    inspect = app.control.inspect(limit=1, timeout=30)
    while not (active := inspect.active().popitem()[1]):
        time.sleep(0.01)
    _, queried = inspect.query_task(self.request.id).popitem()[1][self.request.id]
    return [active[0]["acknowledged"], queried["acknowledged"], "deprecated_settings" in inspect.conf().popitem()[1]]
