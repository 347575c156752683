"""The tasks of the tests of the list of workflows. The argument `what` says where a task stops, and why.

A task that fails or holds does so until a file named after its `key` is created in the folder of the app.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

from celeriac import Celeriac, Limit, durable
from celeriac.exceptions import Reject

CARD = "4242-secret"
DAY_S = 86400
RETRIES = {"autoretry_for": (ConnectionError,), "max_retries": 8, "default_retry_delay": DAY_S}


def make_app(folder: str = ".", **settings) -> Celeriac:
    app = Celeriac("workflows", set_as_current=False, **settings)

    def act(what, key):
        is_repaired = Path(folder, key).exists()
        if what == "retry":
            raise ConnectionError("429")
        if what == "fail" and not is_repaired:
            raise ValueError("unreadable")
        if what == "leak":
            raise ValueError(f"declined {CARD}")
        if what == "reject":
            raise Reject("given up", requeue=False)

        while what == "hold" and not Path(folder, key).exists():
            time.sleep(0.02)

    @app.task(name="work", shared=False, acks_late=True, **RETRIES)
    def work(what="", key="none", card=None):
        act(what, key)

    @app.task(name="flow", shared=False, durable=True, **RETRIES)
    def flow(what="", key="none", card=None):
        if what == "event":
            durable.wait_for("approval")
        elif what == "slow undo":  # only a cancellation ends its sleep, and its undo then waits for an event
            with durable.undo("charge", flow.s("event")):
                durable.step("charge", str)
                durable.sleep("cooling off", DAY_S)
        elif what == "time":
            durable.sleep("cooling off", DAY_S)
        elif what == "call":
            durable.call("labels", work.si().set(queue="nowhere"))
        elif what == "step retry":
            durable.step(durable.Step("send", **RETRIES), act, "retry", key)
        elif what == "limit":
            limited = durable.Step("ask", limits=[Limit("api", rate="1/d")])
            for _ in range(2):
                durable.step(limited, str)
        else:
            act(what, key)

    @app.task(name="outer", shared=False, durable=True)
    def outer(called, timeout=None):
        try:
            durable.call("inner", app.signature(called), timeout=timeout)
        except durable.WaitTimeout:
            durable.wait_for("decision")

    return app


if "WORKFLOW_SETTINGS" in os.environ:
    app = make_app(**json.loads(os.environ["WORKFLOW_SETTINGS"]))
