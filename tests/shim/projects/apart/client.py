"""Checks that each ending of each task is in its own backend, and only there."""

from itertools import product

from celery import chord, group
from celery.result import AsyncResult
from jobs import APART, app, assigned, plain

from celeriac.testing import Sandbox

ENDINGS = [
    ("return", {}, "SUCCESS", "'return'"),
    ("retry", {}, "SUCCESS", "'retry'"),
    ("progress", {}, "SUCCESS", "['STARTED', 'HALF']"),
    ("fail", {}, "FAILURE", "KeyError"),
    ("return", {"expires": -1}, "REVOKED", "TaskRevokedError"),
]
CALLS = [
    *product(APART, ENDINGS),
    (assigned, ("sleep", {"time_limit": 0.2}, "FAILURE", "TimeLimitExceeded")),
    (assigned, ("outage", {}, "SUCCESS", "'outage'")),
]
has_backend = bool(app.conf.result_backend)

for task, (ending, options, state, text) in CALLS:
    print(task.name, ending, options)
    result = task.apply_async([ending], **options)
    assert repr(result.get(timeout=30, propagate=False)).startswith(text), result.result
    assert result.backend is task.backend
    assert task.backend.get_state(result.id) == state
    assert task.AsyncResult(result.id).state == AsyncResult(result.id, backend=task.backend).state == state
    assert not has_backend or app.AsyncResult(result.id).state == "PENDING"
    result.forget()
    assert task.backend.get_state(result.id) == "PENDING"

assert app.send_task("assigned", ["by name"]).get(timeout=30) == "by name"
assert (plain.s("chain") | assigned.s()).delay().get(timeout=30) == "chain"
members = [task.s(task.name) for task in ([plain, *APART] if has_backend else APART)]
names = [member.task for member in members]
assert group(members).delay().get(timeout=30) == names
if has_backend:
    assert chord(members, assigned.s()).delay().get(timeout=30) == names
    assert isinstance((plain.s("fail") | assigned.s()).delay().get(timeout=30, propagate=False), KeyError)

with Sandbox(app):
    isolated = assigned.delay("sandbox")
    assert isolated.get(timeout=30) == "sandbox"
assert assigned.backend.get_state(isolated.id) == "PENDING"
