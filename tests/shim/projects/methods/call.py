"""Runs the rows of the tables that the arguments name, and prints the values and the public methods as JSON.

In a table, `[name ...]` selects objects of SUBJECTS. A row is `method ...: statements; expression`, and runs once for each
object and method. `subject` is a new object, and `call` is its method, which the row has to call. `key` is an unused id.
In place of the code, REFUSED stands for a method that the compatibility package lacks, and explains.
"""

import inspect
import json
import os
import sys
import threading
import time
import traceback
from datetime import datetime, timedelta
from pathlib import Path
from unittest import mock

import celery
from celery import Celery, Signature, Task, chain, chord, group, signals
from celery.app.task import Context
from celery.canvas import StampingVisitor
from celery.result import EagerResult, ResultBase
from jobs import add, app, echo, fail, hold, inside, spawn

WAIT_S = 30
IS_CELERY = celery.SERIES != "celeriac"
SENT = []
NODE = "node@test"
REPLY = {"reply": True, "destination": [NODE], "timeout": WAIT_S}


def new_app(**options):
    return Celery("new", broker=app.conf.broker_url, backend=app.conf.result_backend, set_as_current=False, **options)


def plain(a=1):
    return a


class Plain(Task):
    name = "plain"

    def run(self):
        return "ran"


class Visitor(StampingVisitor):
    def on_signature(self, sig, **headers):
        return {"visited": 1}


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return value


def finished(task, task_id):
    """Return a new handle for a call that the worker has run."""
    if not app.AsyncResult(task_id).ready():
        task.apply_async(task_id=task_id).get(WAIT_S, propagate=False)
    return app.AsyncResult(task_id)


def running(task_id):
    result = hold.apply_async([task_id], task_id=task_id)
    until(Path(task_id).exists)
    return result


def stored(key):
    """Store a success, a failure and a custom state. Return their ids and an unknown one."""
    app.backend.store_result(f"{key}-done", 7, "SUCCESS")
    app.backend.store_result(f"{key}-failed", KeyError("key"), "FAILURE", "the traceback")
    app.backend.store_result(f"{key}-running", {"step": 1}, "PROGRESS")
    return [f"{key}-{name}" for name in ("done", "failed", "running", "unknown")]


def reply_request(task_id):
    """Send a call that nobody runs, and return the request with which a worker would reply to it."""
    properties = {}
    receiver = signals.before_task_publish.connect(lambda **sent: properties.update(sent["properties"]), weak=False)
    SENT.append(add.apply_async(task_id=task_id))
    signals.before_task_publish.disconnect(receiver)
    return Context(id=task_id, correlation_id=task_id, reply_to=properties["reply_to"])


def reply_record(task_id):
    until(lambda: app.backend.get_state(task_id) != "PENDING")
    return fields(app.backend.get_task_meta(task_id), "status result traceback")


def replied(task_id):
    app.backend.store_result(task_id, {"step": 1}, "PROGRESS", request=reply_request(task_id))
    reply_record(task_id)
    return task_id


def record(task_id):
    return fields(app.backend.get_task_meta(task_id, cache=False), "status result traceback")


def fields(mapping, names):
    return [mapping.get(name) for name in names.split()]


def saved_group(key):
    result = app.GroupResult(key, [app.AsyncResult("member")])
    app.backend.save_group(key, result)
    return result


def outcome(function, *args, **kwargs):
    """Return the value of a call, or the name of its error."""
    try:
        return function(*args, **kwargs)
    except (NameError, AttributeError):
        raise
    except (Exception, SystemExit) as error:
        return f"raises {type(error).__name__}"


def while_handling(function, *args):
    try:
        1 / 0
    except ZeroDivisionError:
        return function(*args)


def within(manager, function):
    with manager as value:
        return function(value)


def event_after(action, kind):
    """Repeat an action until an event of this type arrives, and return that."""
    events = []
    receiver = app.events.Receiver(app.connection(), handlers={kind: events.append})
    threading.Thread(target=receiver.capture, daemon=True).start()
    until(lambda: action() or events)
    receiver.should_stop = True
    return events[0]


def ask():
    return app.control.inspect([NODE], timeout=WAIT_S)


def leaves(signature):
    """Return the single tasks of a workflow."""
    if not hasattr(signature, "tasks"):
        return [signature]
    parts = getattr(signature.tasks, "tasks", signature.tasks)  # a chord's header may be a group
    return [*parts, *filter(None, [getattr(signature, "body", None)])]


def members():
    return [finished(add, "done"), finished(echo, "echoed")]


SUBJECTS = {
    "app": new_app,
    "task": lambda: new_app().tasks[add.name],
    "succeeded": lambda: finished(spawn, "parent"),
    "failed": lambda: finished(fail, "failed"),
    "pending": lambda: app.AsyncResult("pending"),
    "eager": lambda: add.apply(task_id="eager"),
    "eager_failed": lambda: fail.apply(task_id="eager"),
    "result_set": lambda: app.ResultSet(members()),
    "failed_set": lambda: app.ResultSet([*members(), finished(fail, "failed")]),
    "group_result": lambda: app.GroupResult("group", members()),
    "control": lambda: app.control,
    "inspect": ask,
    "signature": lambda: echo.s(1),
    "chain": lambda: chain(echo.s(1), echo.s(2)),
    "group": lambda: group(echo.s(1), echo.s(2)),
    "chord": lambda: chord([echo.s(1), echo.s(2)], echo.s(3)),
    "chunks": lambda: add.chunks([(1, 2), (3, 4), (5, 6)], 2),
    "map": lambda: add.map([1, 2]),
    "starmap": lambda: add.starmap([(1, 2), (3, 4)]),
    "backend": lambda: app.backend,
}


def comparable(value):
    """Return what JSON shows of any other value."""
    if isinstance(value, ResultBase):
        return ["result", getattr(value, "id", None)]
    if isinstance(value, Signature):
        return dict(value)
    return sorted(value) if isinstance(value, (set, frozenset)) else repr(value)


def run_row(subject, method, code, key):
    call = mock.Mock(side_effect=getattr(subject, method))
    names = {**globals(), "subject": subject, "call": call, "key": key, "seen": []}
    statements, _, expression = code.rpartition("; ")
    exec(statements, names)
    value = eval(expression, names)
    assert IS_CELERY or call.called or f"self.{method}(" in code, "the row does not call its method"
    return json.loads(json.dumps(value, default=comparable))


def public_methods(subject):
    """Return the names of the object's methods, without those that it has as a dictionary."""
    cls = subject.__class__
    attributes = {name: inspect.getattr_static(cls, name) for name in dir(cls) if not name.startswith("_")}
    return [name for name, value in attributes.items() if inspect.isfunction(getattr(value, "__func__", value))]


def is_refused(subject, method):
    try:
        getattr(subject, method)
    except AttributeError as error:
        return "Celeriac does not provide it" in str(error)
    return False


def rows(table):
    for line in Path(table).read_text().splitlines():
        if line.startswith("["):
            kinds = line.strip("[]").split()
        elif line and not line.startswith("#"):
            methods, _, code = line.partition(": ")
            yield from ((kind, method, code) for kind in kinds for method in methods.split())


def main(*tables):
    report = {"values": {}, "errors": {}, "methods": {}, "refused": {}}
    for table in tables:
        for kind, method, code in rows(table):
            name = f"{kind}.{method}"
            assert name not in report["values"], f"{name} has two rows"
            subject = SUBJECTS[kind]()
            if kind not in report["methods"]:
                report["methods"][kind] = public_methods(subject)
            if code == "REFUSED":
                report["refused"][name] = is_refused(subject, method)
                continue
            try:
                report["values"][name] = run_row(subject, method, code, key=name)
            except Exception:
                report["errors"][name] = traceback.format_exc(limit=-1)
            app.set_current()
    Path("report.json").write_text(json.dumps(report))


if __name__ == "__main__":
    main(*sys.argv[1:])
