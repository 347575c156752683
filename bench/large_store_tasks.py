"""The app of `large_stores --pages`: that of the counted operations, with workflows in the queue "orders"."""

from __future__ import annotations

import os

from celeriac import durable, group
from support.apps.counted_jobs import make_app as make_counted_app

QUEUE = "orders"


def make_app(url):
    app = make_counted_app(url)
    options = {"shared": False, "queue": QUEUE}

    @app.task(name="shop.charge", **options)
    def charge(order, tenant, fails=False):
        if fails:
            raise KeyError("price")
        return order

    @app.task(name="shop.render", shared=False, queue="unconsumed")
    def render(order, page):
        pass

    @app.task(name="shop.checkout", durable=True, **options)
    def checkout(order, tenant, fails=False):
        durable.call("charge", charge.s(order, tenant, fails))

    @app.task(name="shop.review", durable=True, **options)
    def review(order, tenant):
        durable.call("charge", charge.s(order, tenant))
        durable.wait_for("approved")

    @app.task(name="shop.report", durable=True, **options)
    def report(order):
        durable.call("pages", group(render.s(order, page) for page in range(9)))

    return app


if "PAGES_BROKER" in os.environ:
    app = make_app(os.environ["PAGES_BROKER"])
