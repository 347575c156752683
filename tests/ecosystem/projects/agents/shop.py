"""Tasks for every agent. The variable AGENT names the function of `agents` that sets it up."""

import importlib
import os

import agents

getattr(agents, os.environ["AGENT"])()
package = importlib.import_module(os.environ["PACKAGE"])
app = package.Celery("shop", broker="sqlite:///celeriac.db", backend="sqlite:///celeriac.db")
if "KEY" in os.environ:
    app.conf.update(task_serializer="encrypted", accept_content=["encrypted"], encryption_keys=[os.environ["KEY"]])


@app.task
def add(x, y):
    return x + y


@app.task
def divide(x, y):
    return x / y


@app.task
async def look_up(key):
    return {}[key]


@app.task(bind=True, autoretry_for=(ConnectionError,), default_retry_delay=0)
def flaky(self):
    if not self.request.retries:
        raise ConnectionError


@app.task(throws=(ValueError,))
def expected():
    raise ValueError


@app.task
def crash():
    os._exit(1)


def order(*more):
    """Send the tasks and wait for them."""
    results = [(add.s(1, 2) | divide.s(0)).delay(), look_up.delay("lamp"), flaky.delay(), expected.delay(), *more]
    for result in results:
        result.get(timeout=200, propagate=False)
