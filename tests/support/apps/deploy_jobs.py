"""Tasks that fail until the file `fixed` exists, and that note each run in the file `runs`."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

from celeriac import Celeriac, durable


def make_app(folder: str, has_durable: bool = False, **settings) -> Celeriac:
    app = Celeriac("deploy", set_as_current=False)
    app.conf.update(settings)
    if "security_key" in settings:
        app.setup_security()

    def note(name):
        with Path(folder, "runs").open("a") as runs:
            runs.write(f"{name}\n")

    def work(name):
        note(name)
        if not Path(folder, "fixed").exists():
            raise KeyError("price")
        return name

    @app.task(name="shop.charge")
    def charge(order, tenant="acme"):
        if tenant == "locked":
            raise PermissionError(f"the account of order {order} is locked")
        return work(order)

    @app.task(name="shop.stubborn", autoretry_for=(KeyError,), max_retries=2, default_retry_delay=0)
    def stubborn(name):
        return work(name)

    @app.task(name="shop.unique", unique_for=3600)
    def unique(name):
        return work(name)

    @app.task(name="shop.expected", throws=(KeyError,))
    def expected(name):
        return work(name)

    @app.task(name="shop.unkept", keep_failures=False)
    def unkept():
        raise OSError("not kept")

    @app.task(name="shop.refund")
    def refund(*_): ...

    @app.task(name="shop.hold")
    def hold():
        Path(folder, "holding").touch()
        while not Path(folder, "release").exists():
            time.sleep(0.05)

    if has_durable:

        @app.task(name="shop.durable", durable=True)
        def in_steps(name):
            durable.step("reserve", note, "reserved")
            return durable.step("work", work, name)

    return app


app = make_app(**json.loads(os.environ.get("DEPLOY_SETTINGS", '{"folder": "."}')))
