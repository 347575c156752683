"""The stage that gives the worker its tasks, and observes their stored results and the replies of `inspect`.

Each step waits until the worker has recorded the signals of the step before, so the same task causes them in every run.
"""

from __future__ import annotations

from typing import Any

from shim.comparison.probe.jobs import add, app, flaky, look
from shim.comparison.probe.records import announce, timeout_s, wait_for, wait_until
from shim.comparison.probe.values import describe
from shim.comparison.probe.worker import NODE

_REPLIES = ("active", "scheduled", "ping", "stats", "registered", "active_queues", "revoked", "clock")


def observe() -> None:
    wait_for("bootstep", "worker_ready", "worker_process_init", "heartbeat_sent", "beat_init", "beat_embedded_init")
    add.delay(1, 2).get(timeout_s())
    wait_for("task_received", "task_prerun", "task_success", "task_postrun")

    # This occupies one of the two processes. If both were free, Celery could store RETRY after the retry has ended.
    running = look.apply_async(("worker.request", True), task_id="running", headers={"own": 1})
    wait_for("looked")

    _describe_stored(flaky.delay())
    wait_for("before_task_publish", "after_task_publish", "task_sent", "task_retry")
    _describe_stored(flaky.delay(True))
    wait_for("task_failure")

    add.apply_async(countdown=3600, task_id="later")
    add.apply_async(expires=-1)
    app.send_task("unknown")
    wait_for("task_revoked", "task_unknown")

    wait_until(lambda: [task["id"] for task in _reply("active")] == ["running"], "the other tasks to end")
    wait_until(lambda: _reply("scheduled"), "the task with a countdown")
    for command in _REPLIES:
        describe(f"reply {command}", _reply(command))

    announce("released")
    running.get(timeout_s())


def _describe_stored(result: Any) -> None:
    result.get(timeout_s(), propagate=False)
    describe(f"stored {result.state}", dict(app.backend.get_task_meta(result.id)))


def _reply(command: str) -> Any:
    inspect = app.control.inspect([NODE], timeout=timeout_s())
    return getattr(inspect, command)()[NODE]
