"""What a log handler can learn of the task whose outcome it writes."""

import logging

import pytest

from celeriac import Celeriac, current_task
from celeriac.exceptions import Ignore, Reject
from celeriac.testing import Sandbox


def succeed(task): ...


def fail(task):
    raise KeyError("block")


def retry(task):
    if not task.request.retries:
        raise task.retry(countdown=0)


def ignore(task):
    raise Ignore


def reject(task):
    raise Reject("no", requeue=False)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("end", [succeed, fail, retry, ignore, reject])
def test_an_outcome_is_logged_while_its_task_is_the_current_one(end, is_async, caplog):
    seen = []

    def note(record):
        action = getattr(record, "action", "")
        if action.startswith("task.") and action != "task.received":
            seen.append(current_task.request.args[0] if current_task else action)
        return True

    def body(self, account):
        end(self)

    async def async_body(self, account):
        end(self)

    caplog.set_level(logging.INFO)
    caplog.handler.addFilter(note)
    try:
        with Celeriac("logs", broker="memory://", backend="memory://") as app, Sandbox(app) as sandbox:
            app.task(name="index", bind=True)(async_body if is_async else body).delay("acme")
            sandbox.drain()
    finally:
        caplog.handler.removeFilter(note)

    assert set(seen) == {"acme"}
