"""Tasks whose hooks change the stored result."""

import os
import time
from pathlib import Path

from celery import Celery, Task
from celery.backends.database import DatabaseBackend
from celery.exceptions import Ignore

app = Celery("jobs", task_track_started=True)


class Audited(DatabaseBackend):
    def _store_result(self, task_id, result, state, *args, **kwargs):
        Path(f"audit-{task_id}-{state}").touch()
        return super()._store_result(task_id, result, state, *args, **kwargs)


if "AUDITED" in os.environ:
    app.loader.override_backends = {"db": "jobs:Audited"}


class Changing(Task):
    def change(self, hook, task_id, args):
        if args[:2] == [hook, "state"]:
            self.update_state(task_id, state="DECLINED")
        elif args[:2] == [hook, "forget"]:
            self.AsyncResult(task_id).forget()
        elif args[:2] == [hook, "hang"] and not Path("hanging").exists():
            Path("hanging").touch()
            time.sleep(600)

    def on_success(self, retval, task_id, args, kwargs):
        self.change("on_success", task_id, list(args))

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        self.change("on_failure", task_id, list(args))

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        self.change("on_retry", task_id, list(args))

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        self.change("after_return", task_id, list(args))


@app.task(bind=True, base=Changing)
def pay(self, hook, change, ending):
    if ending == "return once" and self.AsyncResult(self.request.id).successful():
        raise Ignore
    if ending == "raise":
        raise ValueError("no funds")
    if ending == "retry":
        raise self.retry(countdown=600)
    return "paid"


@app.task
def echo(value):
    return value
