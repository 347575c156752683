"""Sends tasks before the worker starts (with an argument), or reports on them and sends more."""

import sys

import jobs

WAITING = {"before-start": "kept", "when-ready": "kept", "by-stamp": "gone", "wanted": "kept"}


def send(task_id, tenant):
    return jobs.work.s().set(task_id=task_id).stamp(tenant=tenant).delay()


def state_of(task_id):
    result = jobs.app.AsyncResult(task_id)
    result.get(timeout=30, propagate=False)
    return result.state


if sys.argv[1:]:
    for task_id, tenant in WAITING.items():
        send(task_id, tenant)
else:
    state_of(jobs.divide.delay().id)
    print(*map(state_of, WAITING))
    print(jobs.revoke.delay("by-task", "left").get(timeout=30))
    print(state_of(send("by-task", "kept").id), state_of(send("by-task-stamp", "left").id))
    print(jobs.talk.delay().get(timeout=30))
    print(jobs.inspected.delay().get(timeout=30))
