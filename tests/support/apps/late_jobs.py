"""Tasks with `start_within`, each of which something else holds. The stores are in LATE_BROKER and LATE_STATE_STORE."""

from __future__ import annotations

import os
import time
from pathlib import Path

from celeriac import Celeriac, Limit

START_WITHIN_S = 1.0


def make_app(broker: str, state_store: str | None = None) -> Celeriac:
    app = Celeriac("late", broker=broker, set_as_current=False)
    app.conf.state_backend = state_store
    provider = Limit("provider", rate="10/s")

    def hold(tenant: str = "", domain: str = "", until: str = "") -> None:
        """Run until a file exists."""
        while until and not Path(until).exists():
            time.sleep(0.02)

    def cool_down(tenant: str = "", domain: str = "", until: str = "") -> None:
        provider.cooldown(7200)

    options = {"shared": False, "ignore_result": True, "start_within": START_WITHIN_S}
    fair = {} if broker.startswith("amqp") else {"fair_by": "tenant"}
    by_domain = Limit("domain", rate="1/h", by="domain")
    tasks = {
        "shared_rate": {"limits": [Limit("hourly", rate="1/h")], **fair},
        "key_rate": {"limits": [Limit("tenant", rate="1/h", by="tenant")]},
        "lock": {"limits": [Limit("mutex", max_concurrency=1, by="tenant")]},
        "fair_lock": {"limits": [Limit("fair mutex", max_concurrency=1, by="tenant")], **fair},
        "worker_rate": {"rate_limit": "1/h"},
        "shared_of_two": {"limits": [Limit("slow", rate="1/h"), Limit("wide", rate="99/s", by="domain")], **fair},
        "key_of_two": {"limits": [Limit("quick", rate="99/s"), by_domain], **fair},
        "plain": {},
    }
    if fair:
        tasks["ordered"] = {"ordered_by": "tenant"}
    for name, own in tasks.items():
        app.task(name=name, **options, **own)(hold)
    app.task(name="cooldown", limits=[provider], **options, **fair)(cool_down)
    return app


if "LATE_BROKER" in os.environ:
    app = make_app(os.environ["LATE_BROKER"], os.environ.get("LATE_STATE_STORE"))
