"""A service with tenants, whose tasks can be brought into every state of the console's list."""

from __future__ import annotations

import json
import os
import time

from celeriac import Celeriac, durable


def make_app(**settings) -> Celeriac:
    app = Celeriac("billing", set_as_current=False, task_hidden_arguments=["token"], **settings)
    is_rabbit = settings.get("broker", "").startswith("amqp")

    @app.task(name="billing.invoice", **({} if is_rabbit else {"fair_by": "tenant"}))
    def invoice(tenant, months, token=""):
        return 120 // months

    @app.task(name="billing.deliver", **({} if is_rabbit else {"ordered_by": "endpoint"}))
    def deliver(tenant, endpoint, token=""):
        raise ConnectionError(f"endpoint {endpoint} has answered with status 503")

    @app.task(name="billing.export", bind=True)
    def export(self, tenant, token=""):
        self.progress(3, 4, "writing rows")
        time.sleep(3600)

    @app.task(name="billing.release")
    def release(tenant):
        pass

    @app.task(name="billing.refund", durable=True)
    def refund(tenant, token=""):
        with durable.undo("reserve", release.s(tenant)):
            return durable.wait_for("approval", timeout=86400)

    return app


app = make_app(**json.loads(os.environ.get("SHOP_SETTINGS", "{}")))
