"""A Flask application factory. Its tasks are declared before any app exists."""

import asyncio
import os

import sqlalchemy as sa
from flask import Flask, current_app, g, has_request_context

from celeriac import Task, durable, shared_task
from celeriac.contrib.flask import init_app

torn_down = []
failures = []
engine = sa.create_engine("sqlite:///shop.db")
in_memory = sa.create_engine("sqlite://", poolclass=sa.StaticPool)


@shared_task
def owns_connection():
    with engine.connect() as connection, in_memory.connect() as memory:
        return [connection.info.get("pid", os.getpid()) == os.getpid(), sa.inspect(memory).get_table_names()]


@shared_task(base=Task)
def price(cents):
    seen, g.cents = g.get("cents"), cents
    return [f"{cents / 100:.2f} {current_app.config['CURRENCY']}", seen, has_request_context()]


@shared_task
async def fetch(cents):
    g.cents = cents
    await asyncio.sleep(0.01)
    return g.cents


@shared_task(bind=True, autoretry_for=(KeyError,), default_retry_delay=0)
def flaky(self):
    return current_app.config["CURRENCY" if self.request.retries else "MISSING"]


@shared_task(durable=True)
def quote():
    return [current_app.config["CURRENCY"], durable.wait_for("accepted", timeout=600)]


@shared_task(durable=True)
async def async_quote():
    return [current_app.config["CURRENCY"], await durable.await_for("accepted", timeout=600)]


@shared_task
def fail():
    g.cents = -1
    raise ValueError("out of stock")


@shared_task
def on_error(request, exc, traceback):
    failures.append(f"{current_app.name}: {exc}")


@shared_task
def report():
    return [failures, [error for cents, error in torn_down if cents == -1]]


def create_app():
    web = Flask("shop")
    web.config.update(CURRENCY="EUR", CELERY={"task_default_queue": "shop"})
    init_app(web)
    with engine.connect() as connection, in_memory.begin() as memory:
        connection.info["pid"] = os.getpid()
        memory.exec_driver_sql("CREATE TABLE prices (cents integer)")

    @web.post("/price/<int:cents>")
    def ask(cents):
        return {"id": price.delay(cents).id}

    @web.teardown_appcontext
    def note(error):
        torn_down.append((g.get("cents"), repr(error)))

    return web


web = create_app()
celery_app = web.extensions["celery"]
