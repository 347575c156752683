"""A limited task whose maps are expanded in the default queue, and whose items wait in another."""

from __future__ import annotations

import os
from pathlib import Path

from celeriac import Celeriac


def make_app(broker: str | None, store: str | None) -> Celeriac:
    app = Celeriac("map_jobs", broker=broker, backend=store, set_as_current=False)
    app.conf.update(state_backend=store, task_routes={"celery.starmap": "celery", "charge": "items"})

    @app.task(name="charge", rate_limit="1000/s", shared=False)
    def charge(number: int) -> int:
        with Path("charged").open("a") as file:
            file.write(f"{number}\n")
        return number

    return app


app = make_app(os.environ.get("CELERY_BROKER_URL"), os.environ.get("CELERY_RESULT_BACKEND"))
