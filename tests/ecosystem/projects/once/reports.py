"""A task that celery-once keeps from being queued twice."""

import pathlib
import time

from celery import Celery
from celery_once import QueueOnce

URL = f"sqlite:///{pathlib.Path('celeriac.db').absolute()}"
app = Celery("reports", broker=URL, backend=URL)
app.conf.ONCE = {"backend": "celery_once.backends.File", "settings": {"location": "locks", "default_timeout": 600}}


@app.task(base=QueueOnce, bind=True)
def build(self, name):
    if name == "flaky" and not self.request.retries:
        raise self.retry(countdown=0)
    while not pathlib.Path(f"{name}.go").exists():
        time.sleep(0.05)
    if name == "broken":
        raise ValueError(name)
    return name
