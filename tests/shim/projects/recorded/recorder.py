"""Writes what a hook receives to a file, as JSON that keeps the types."""

import json
import sys
from pathlib import Path

from billiard.einfo import ExceptionInfo
from celery import Celery, Task
from celery.app.task import Context
from celery.worker.request import Request

RECORDS = Path("records.jsonl")
ATTRIBUTES = {
    ("request", Context): """id task args kwargs origin retries is_eager eta expires hostname delivery_info reply_to
        correlation_id called_directly timelimit time_limit soft_time_limit callbacks errbacks chain chord utc headers
        root_id parent_id group group_index properties loglevel logfile replaced_task_nesting stamped_headers stamps
        shadow ignore_result argsrepr kwargsrepr""",
    ("Request", Request): """id name type task args kwargs argsrepr kwargsrepr root_id parent_id group group_index eta
        expires hostname time_limits delivery_info reply_to correlation_id chord errbacks content_type""",
    ("einfo", ExceptionInfo): "type exception traceback internal",
}


def attributes(kind, value, names):
    return {"kind": kind, **{name: describe(getattr(value, name)) for name in names.split() if hasattr(value, name)}}


def describe(value):
    """Return a value as text, or as a dictionary of its parts. One with a `kind` is compared wherever it occurs."""
    name = type(value).__name__
    for (kind, cls), names in ATTRIBUTES.items():
        if isinstance(value, cls):
            return attributes(kind, value, names)
    if isinstance(value, dict):
        items = {key: describe(value[key]) for key in value}
        return {"kind": "signature", "class": name, **items} if "subtask_type" in value else items
    if isinstance(value, (list, tuple)):
        return {"class": name, **{str(index): describe(item) for index, item in enumerate(value)}}
    if name == "Retry":
        return attributes("Retry", value, "exc when is_eager sig")
    if isinstance(value, Task) or name == "Queue":
        return f"<{'task' if isinstance(value, Task) else 'queue'} {value.name}>"
    if isinstance(value, type):
        return f"<class {value.__name__}>"
    if isinstance(value, str) and value.startswith("Traceback"):
        return "<text of a traceback>"
    if value is None or isinstance(value, (str, int, BaseException)):
        return repr(value)
    return "<app>" if isinstance(value, Celery) else f"<{name}>"


def record(hook, subject, args=(), kwargs=None, **context):
    """Record a call. `subject` is the name of the task that it is about."""
    values = {**{str(index): item for index, item in enumerate(args)}, **(kwargs or {}), **context}
    line = {"hook": hook, "subject": subject, "program": Path(sys.argv[0]).stem, "values": describe(values)}
    with RECORDS.open("ab", buffering=0) as file:
        file.write(json.dumps(line).encode() + b"\n")


def recording(base, names, subject, context=lambda self: {}, prefix=""):
    """Return a subclass of `base` that records each call of the methods `names`."""

    def override(name):
        def method(self, /, *args, **kwargs):
            record(prefix + name, subject(self, *args), args, kwargs, **context(self))
            return getattr(base, name)(self, *args, **kwargs)

        return method

    return type(base.__name__, (base,), {name: override(name) for name in names.split()})
