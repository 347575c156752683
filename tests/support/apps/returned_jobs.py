"""Tasks that pass between Celeriac and Celery. The app is Celery's where that is installed."""

import os
import time
from importlib.util import find_spec
from pathlib import Path

if find_spec("celery"):
    from celery import Celery

    app = Celery("returned_jobs")
    app.conf.worker_disable_rate_limits = True
else:
    from celeriac import Celeriac, durable

    app = Celeriac("returned_jobs", set_as_current=False)
    app.conf.update(worker_lease_s=float(os.environ.get("LEASE_S", "6")), encryption_keys=["A" * 43 + "="])

    @app.task(durable=True)
    def sleeper(name):
        durable.sleep("night", 600)

    @app.task(durable=True)
    def waiter(name):
        durable.wait_for("approval", timeout=600)

    @app.task
    async def awaited(name):
        pass

    @app.task(serializer="encrypted")
    def secret(name):
        pass

    if "WITH_ATOMIC" in os.environ:  # no worker on Redis would start with it

        @app.task(atomic=True)
        def booked(name):
            pass


@app.task
def note(name):
    with Path("notes").open("a") as file:
        file.write(f"{name}\n")
    return time.time()


@app.task(rate_limit="1/h")
def limited(name):
    note(name)


@app.task(bind=True)
def retried(self, name):
    if not self.request.retries:
        raise self.retry(countdown=float(os.environ["DELAY_S"]))
    note(name)


@app.task
def blocked(name):
    Path(f"{name}.started").touch()
    while not Path("blocked.go").exists():
        time.sleep(0.05)
    note(name)


@app.task(bind=True, debounce=0.2, debounce_by="key")
def saved(self, name, key):
    if name == "stale" and not self.request.retries:
        raise self.retry(countdown=600)
    note(name)


@app.task(fair_by="name")
def fair(name):
    note(name)


@app.task(ordered_by="name")
def ordered(name):
    note(name)


@app.task(bind=True, unique_for=600, unique_by=())
def once(self, name):
    raise self.retry(countdown=600)


@app.task(debounce=600)
def last(name):
    note(name)
