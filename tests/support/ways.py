"""The ways of calling a task that takes one value."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from uuid import uuid4

import sqlalchemy
from sqlalchemy.orm import Session

from celeriac import chord, durable, group
from celeriac._core.model.calls.call import Call
from celeriac._core.wire.protocol2 import encode_call
from celeriac._core.wire.serialization.serializers import JSON


def add_helper_tasks(app):
    app.task(name="echo", shared=False)(lambda value: value)
    app.task(name="first", shared=False)(lambda values: values[0])
    app.task(name="replace", shared=False, bind=True)(lambda self, call: self.replace(app.signature(call)))
    app.task(name="caller", shared=False, durable=True)(
        lambda call: durable.call("call", app.signature(call), timeout=3600)
    )


def step(task, name, *args):
    return task.app.tasks[name].s(*args)


def in_chain(task, revision, **options):
    return (task.s(revision).set(**options) | step(task, "echo")).delay()


def in_batch(task, revision):
    with task.app.batch():
        return task.delay(revision)


def in_transaction(task, revision, before_commit=lambda: None):
    engine = sqlalchemy.create_engine("sqlite://")
    with Session(engine) as session, session.begin():
        result = task.apply_async([revision], transaction=session)
        before_commit()
    engine.dispose()
    return result


@contextmanager
def clock_off_by(sandbox, offset_s):
    """Let the calls in the block come from a machine whose clock is wrong."""
    began_at = sandbox.clock._began_at
    sandbox.clock._began_at += offset_s
    try:
        yield
    finally:
        sandbox.clock._began_at = began_at


def from_stranger(task, revision):
    # While a sandbox's clock stands still, only ids order events. One random id in 150 would sort before all of ours.
    task_id = "f" + str(uuid4())[1:]
    call = Call(id=task_id, task=task.name, queue="celery", args=[revision])
    task.app._celeriac.producer.broker().publish([encode_call(call, JSON, 2)])
    return task.app.AsyncResult(call.id)


WAYS = {
    "own id": lambda task, n: task.apply_async([n], task_id=str(uuid4())),
    "same id": lambda task, n: task.apply_async([n], task_id="same"),
    "link": lambda task, n: task.apply_async([n], link=step(task, "echo")),
    "link_error": lambda task, n: task.apply_async([n], link_error=step(task, "echo")),
    "first step": in_chain,
    "last step": lambda task, n: (step(task, "echo", n) | task.s()).delay(),
    "awaited chain": lambda task, n: asyncio.run((task.s(n) | step(task, "echo")).adelay()),
    "group": lambda task, n: group(task.s(n), step(task, "echo", 0)).delay().results[0],
    "chord member": lambda task, n: chord([task.s(n), step(task, "echo", 0)], step(task, "first")).delay(),
    "chord body": lambda task, n: chord([step(task, "echo", 0), step(task, "echo", 0)], task.si(n)).delay(),
    "replacement": lambda task, n: step(task, "replace", task.s(n)).delay(),
    "durable call": lambda task, n: step(task, "caller", task.s(n)).delay(),
    "batch": in_batch,
    "transaction": in_transaction,
    "stranger": from_stranger,
}


AS_STEP = {"add_to_parent": False}
"""Options with which a call is sent as the step of a workflow is, so that it reaches a worker although its id is revoked."""
