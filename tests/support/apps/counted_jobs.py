"""Tasks that wait for each kind of reason. The broker's URL is in COUNTED_BROKER."""

from __future__ import annotations

import os
import time
from pathlib import Path

from celeriac import Celeriac, Limit


def make_app(broker: str, state_store: str | None = None) -> Celeriac:
    app = Celeriac("counted", broker=broker, set_as_current=False)
    app.conf.update(task_routes={"reports.*": {"queue": "reports"}}, state_backend=state_store)

    def hold(account: object = None, until: str = "") -> None:
        """Run until a file exists."""
        while until and not Path(until).exists():
            time.sleep(0.02)

    async def fetch() -> None:
        pass

    def fail() -> None:
        raise KeyError("currency")

    options = {"shared": False, "ignore_result": True}
    app.task(name="plain", **options)(hold)
    app.task(name="mail", queue="mail", **options)(hold)
    if not broker.startswith("amqp"):
        app.task(name="fair", fair_by="account", **options)(hold)
        app.task(name="ordered", ordered_by="account", **options)(hold)
    app.task(name="paced", rate_limit="1/h", **options)(hold)
    if state_store or not broker.startswith("amqp"):
        app.task(name="capped", limits=[Limit("partner", max_concurrency=2, by="account")], **options)(hold)
    app.task(name="fetch", **options)(fetch)
    app.task(name="fail", **options)(fail)
    return app


if "COUNTED_BROKER" in os.environ:
    app = make_app(os.environ["COUNTED_BROKER"], os.environ.get("COUNTED_STATE_STORE"))
