"""Log records about tasks: constant format strings, plus structured fields.

Every record has ``action`` (a stable name, such as ``task.succeeded``) and ``data`` (the fields). Values are formatted
only if the level is enabled. A logging error never affects the task.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping, Sequence
from typing import Any

from celeriac._core.logs.setup import reads_info_records, write_info
from celeriac._core.model import states
from celeriac._core.model.calls.call import RequestFields, RequestLabels
from celeriac._core.model.marks.attempts import Cause
from celeriac._core.model.marks.bundles import NOTE_TASK
from celeriac._core.model.message import Head, Message
from celeriac._core.model.runs.context import Run
from celeriac._core.model.runs.run import Outcome, Runnable
from celeriac._core.rules.retry import missed_by_name
from celeriac._core.runtime.plain_text import escape_controls
from celeriac._core.wire.exceptions import format_exception, shown_error
from celeriac._core.wire.saferepr import saferepr

logger = logging.getLogger("celeriac.worker.task")
received_logger = logger
"""The logger of `task_received`.

Celery logs that line with another logger than the other lines. The compatibility package, which provides ``import
celery``, therefore assigns a different logger to each of these two variables.
"""

LOG_RECEIVED = "Task %(name)s[%(id)s] received"
LOG_SUCCESS = "Task %(name)s[%(id)s] succeeded in %(runtime).6fs: %(return_value)s"
LOG_FAILURE = "Task %(name)s[%(id)s] raised unexpected: %(exc)s\n%(traceback)s"
LOG_EXPECTED = "Task %(name)s[%(id)s] raised expected: %(exc)s"
LOG_RETRY = "Task %(name)s[%(id)s] retry: %(exc)s"
LOG_IGNORED = "Task %(name)s[%(id)s] ignored"
LOG_REVOKED = "Task %(name)s[%(id)s] revoked: %(reason)s"
LOG_SUSPENDED = "Task %(name)s[%(id)s] suspended %(reason)s"
LOG_DURABLE = "Task %(name)s[%(id)s] %(reason)s"
LOG_UNFIT = "Task %(name)s[%(id)s] is parked for a worker whose task fits its arguments: %(reason)s"
LOG_REJECTED = "Task %(name)s[%(id)s] rejected: %(exc)s"
LOG_NOT_RESENT = "Task %(name)s[%(id)s] raised Retry without calling retry(): nothing was sent again"
LOG_NOT_RETRIED = (
    "Task %(name)s[%(id)s] was not retried: %(exc)s does not inherit from Python's built-in %(listed)s; "
    "add it to autoretry_for"
)
LOG_OTHER_LOOP = (
    "Task %(name)s[%(id)s] has used an object of another event loop. In the threads pool, each thread has its own loop: "
    "start the worker with -P threads,asyncio. In any pool, open connections in an async preload"
)
LOG_CHANGED_ARGUMENTS = (
    "Task %(name)s[%(id)s] has changed its arguments in place, so its retry does not get those that were sent; "
    "work on a copy, or pass the new values to retry() as args or kwargs"
)
LOG_HOOK = "Task %(name)s[%(id)s]: its hook %(hook)s raised %(exc)s; the state of the task stands"
LOG_ERRBACK = "Task %(name)s[%(id)s] failed, and its error callback %(errback)s as well: %(exc)s"
LOG_OUTCOME_FAILED = "Task %(name)s[%(id)s] ran, but processing its outcome raised %(exc)s; it is not run again"
LOG_OUTCOME_FOUND = "Task %(name)s[%(id)s] has already passed its outcome to its caller, so it does not run again"
LOG_COMMIT_FOUND = "Task %(name)s[%(id)s] has committed before; continuing with its recorded result"
LOG_AFTER_COMMIT = "Task %(name)s[%(id)s] has committed and succeeds, although %(exc)s was raised afterwards"
LOG_UNCOUNTED = "Task %(name)s[%(id)s] finished, but its chord could not be updated: %(exc)s"
LOG_UNREADABLE = "Message %(id)s of task %(name)s cannot be run and is a dead letter: %(exc)s"
LOG_PUT_OFF = "Message %(id)s of task %(name)s is requeued because its stored data cannot be loaded now: %(exc)s"
LOG_NOT_OFFLOADED = (
    "Task %(name)s[%(id)s]: its large result or messages are sent inline because the blob store failed: %(exc)s"
)
LOG_TICK_LEFT_OUT = "Task %(name)s[%(id)s] is not run: %(reason)s"
LOG_REPEATED = "Task %(name)s[%(id)s] is starting again (attempt %(attempt)d): %(reason)s"
LOG_MAYBE_REPEATED = "Task %(name)s[%(id)s] may have run before (attempt %(attempt)d): %(reason)s"
LOG_SUBTASKS_LEFT = "Task %(name)s[%(id)s] leaves asyncio tasks running (%(subtasks)s): %(reason)s"
LOG_NOT_AWAITED = "Task %(name)s[%(id)s] never awaited %(call)s() at %(file)s:%(line)d, so nothing was sent"
LOG_DROPPED = "Task %(name)s[%(id)s]: the outcome of this run is dropped: %(reason)s"
LOG_STOPPED = "Task %(name)s[%(id)s] was stopped: %(reason)s"

LEASE_LOST = "this worker lost its lease on the message, which is delivered again"

_OTHER_LOOP = re.compile(r"(bound|attached|belongs) to a different (event )?loop")
"""The texts of asyncio's errors for this mistake, which have no class of their own."""

_REPEATS = {
    Cause.WORKER_LOST: (LOG_REPEATED, "its previous worker was lost"),
    Cause.PROCESS_DIED: (LOG_REPEATED, "the process that ran it died"),
    Cause.SHUTDOWN: (LOG_REPEATED, "it was still running when the shutdown grace period of its worker ended"),
    Cause.NEIGHBOUR: (LOG_REPEATED, "its process was killed to stop another task"),
    Cause.TIME_LIMIT: (LOG_REPEATED, "it exceeded its hard time limit and has acks_on_timeout=False"),
    Cause.REQUEUED: (LOG_REPEATED, "it raised Reject(requeue=True)"),
    Cause.NOT_STORED: (LOG_REPEATED, "the outcome of its previous run could not be stored"),
    Cause.HELD_BY_LOST_WORKER: (LOG_MAYBE_REPEATED, "its previous worker was lost while it held the message"),
    Cause.REDELIVERED: (LOG_MAYBE_REPEATED, "it was delivered before, to a worker that was lost or gave it back"),
    Cause.UNREADABLE: (LOG_MAYBE_REPEATED, "the output of the process that held it was corrupt"),
    Cause.SENT_TWICE: (LOG_MAYBE_REPEATED, "the task before it may have sent it twice"),
}


def task_received(*heads: Head) -> None:
    """Log that this node received these task messages."""
    if not heads or not received_logger.isEnabledFor(logging.INFO):
        return
    lines = [
        LOG_RECEIVED % {"name": escape_controls(one.shadow or one.task), "id": escape_controls(one.id)} for one in heads
    ]
    try:
        if write_info(received_logger, "task.received", *lines):
            return
    except Exception:  # noqa: BLE001 - a log that cannot be written must not affect the tasks
        return

    # `write_info` has declined, because something may read the records.
    for head in heads:
        name = head.shadow or head.task
        data = {"id": head.id, "name": name, "args": head.argsrepr, "kwargs": head.kwargsrepr, "eta": None}
        _write(logging.INFO, "task.received", LOG_RECEIVED, data)


def shows_received_arguments() -> bool:
    """Return whether `task_received` needs the texts of the arguments, which the default line leaves out."""
    return reads_info_records(received_logger, "task.received")


def shows_succeeded_arguments() -> bool:
    """Return the same for `task_succeeded`."""
    return reads_info_records(logger, "task.succeeded")


def task_revoked(head: Head, reason: str) -> None:
    """Log that a task was revoked, terminated or superseded, or has expired."""
    data = {"id": head.id, "name": head.shadow or head.task, "reason": reason}
    _write(logging.INFO, "task.revoked", LOG_REVOKED, data)


def task_repeated(fields: RequestFields, attempt: int, cause: Cause) -> None:
    """Log that a task starts which was, or may have been, started before."""
    text, reason = _REPEATS[cause]
    data = _data(fields, attempt=attempt, cause=cause.name.lower(), reason=reason)
    _write(logging.WARNING, "task.repeated", text, data)


def outcome_dropped(head: Head, reason: str, *, was_stopped: bool = False) -> None:
    """Log that the outcome of a run is not committed."""
    data = {"id": head.id, "name": head.shadow or head.task, "reason": reason}
    text = LOG_STOPPED if was_stopped else LOG_DROPPED
    _write(logging.WARNING, "task.outcome_dropped", text, data)


def task_succeeded(labels: RequestLabels | RequestFields, runtime_s: float, shown: str) -> None:
    """Log a success. `shown` is the result's repr."""
    data = _data(labels)
    data["runtime"] = runtime_s
    data["return_value"] = shown
    _write(logging.INFO, "task.succeeded", LOG_SUCCESS, data)


def task_ended(
    task: Runnable,
    fields: RequestFields,
    outcome: Outcome,
    resent: bool = True,
    shown: str | None = None,
    is_expected: bool = False,
) -> None:
    """Log the outcome of a run.

    `resent` is False if `Retry` was raised but no retry message was sent. `shown` is the result's repr, if it is known.
    `is_expected` says that the error is listed in the task's option ``throws``. It is then logged at level INFO.
    """
    state = outcome.state
    if state == states.SUCCESS:
        if logger.isEnabledFor(logging.INFO):
            task_succeeded(fields, outcome.runtime_s, shown or saferepr(outcome.value, task.resultrepr_maxsize))
    elif state == states.FAILURE:
        _failed(fields, outcome, is_expected)
        if outcome.error is not None and not is_expected:
            _explain_missed_retry(task, fields, outcome.error)
            _explain_other_loop(task, fields, outcome.traceback or "")
    elif state == states.RETRY:
        if logger.isEnabledFor(logging.INFO):
            data = _data(fields, runtime=outcome.runtime_s, exc=_text(outcome.raised), traceback=outcome.traceback)
            _write(logging.INFO, "task.retry", LOG_RETRY, data)
        if not resent:
            _write(logging.WARNING, "task.retry_not_sent", LOG_NOT_RESENT, _data(fields))
    elif state == states.IGNORED:
        if logger.isEnabledFor(logging.INFO):
            _write(logging.INFO, "task.ignored", LOG_IGNORED, _data(fields, runtime=outcome.runtime_s))
    elif state == states.SUSPENDED:
        if logger.isEnabledFor(logging.INFO):
            data = _data(fields, runtime=outcome.runtime_s, reason=str(outcome.raised))
            _write(logging.INFO, "task.suspended", LOG_SUSPENDED, data)
    elif state != states.REVOKED and logger.isEnabledFor(logging.WARNING):  # the node reports a revocation
        _write(logging.WARNING, "task.rejected", LOG_REJECTED, _data(fields, exc=_text(outcome.raised)))


def _failed(fields: RequestFields, outcome: Outcome, expected: bool) -> None:
    level = logging.INFO if expected else logging.ERROR
    if not logger.isEnabledFor(level):
        return

    error_text = "" if outcome.error is None else format_exception(outcome.error)
    traceback = outcome.traceback or ""
    data = _data(fields, runtime=outcome.runtime_s, exc=error_text, traceback=traceback.rstrip())

    if expected:
        _write(level, "task.raised_expected", LOG_EXPECTED, data)
    else:
        _write(level, "task.raised", LOG_FAILURE, data)


def _explain_missed_retry(task: Runnable, fields: RequestFields, error: BaseException) -> None:
    """Warn if an error is named like a built-in class in ``autoretry_for``, but does not inherit from it."""
    if listed := missed_by_name(error, task._celeriac.retried_errors):
        raised = f"{type(error).__module__}.{type(error).__qualname__}"
        _write(logging.WARNING, "task.not_retried", LOG_NOT_RETRIED, _data(fields, exc=raised, listed=listed.__name__))


def _explain_other_loop(task: Runnable, fields: RequestFields, traceback: str) -> None:
    """Name the remedy if a coroutine task has failed with an object of another loop, also if that error was wrapped."""
    if task._celeriac.runs_on_loop and _OTHER_LOOP.search(traceback):
        _write(logging.WARNING, "task.other_loop", LOG_OTHER_LOOP, _data(fields))


def arguments_changed(fields: RequestFields) -> None:
    """Warn that a retry carries the changes that the task has made to its arguments."""
    _write(logging.WARNING, "task.arguments_changed", LOG_CHANGED_ARGUMENTS, _data(fields))


def hook_failed(fields: RequestFields, hook: str, error: BaseException) -> None:
    """Log that a hook raised. The task's state is unaffected."""
    if logger.isEnabledFor(logging.ERROR):
        error = shown_error(fields, error)
        data = _data(fields, hook=hook, exc=format_exception(error))
        _write(logging.ERROR, "task.hook_failed", LOG_HOOK, data, error)


def errback_failed(fields: RequestFields, errback: str, error: BaseException) -> None:
    """Log that an error callback raised or could not be sent. The task remains failed."""
    if logger.isEnabledFor(logging.ERROR):
        error = shown_error(fields, error)
        data = _data(fields, errback=errback, exc=format_exception(error))
        _write(logging.ERROR, "task.errback_failed", LOG_ERRBACK, data, error)


def outcome_failed(fields: RequestFields, error: BaseException) -> None:
    """Log an error that was raised while the outcome of a task was encoded, logged or passed on."""
    error = shown_error(fields, error)
    _write(logging.ERROR, "task.outcome_failed", LOG_OUTCOME_FAILED, _data(fields, exc=format_exception(error)), error)


def chord_update_failed(fields: RequestFields, error: BaseException) -> None:
    """Log that a chord could not be updated with the outcome of a task."""
    _write(logging.ERROR, "task.chord_not_updated", LOG_UNCOUNTED, _data(fields, exc=_text(error)))


def message_unreadable(message_id: str, task: str, error: BaseException) -> None:
    """Log that the body of a message cannot be decoded."""
    if logger.isEnabledFor(logging.ERROR):
        data = {"id": message_id, "name": task, "exc": format_exception(error)}
        _write(logging.ERROR, "task.unreadable", LOG_UNREADABLE, data)


def message_postponed(message_id: str, task: str, error: BaseException) -> None:
    """Log that a message is requeued because a store that it needs is unavailable."""
    data = {"id": message_id, "name": task, "exc": format_exception(error)}
    _write(logging.WARNING, "task.data_unavailable", LOG_PUT_OFF, data)


def call_unfit(fields: RequestFields, problem: str) -> None:
    """Log that a task's function has refused the arguments of a call."""
    _write(logging.WARNING, "task.unfit", LOG_UNFIT, _data(fields, reason=escape_controls(problem)))


def commit_found(task_id: str, task: str) -> None:
    """Log that the body of an atomic task is skipped, because an earlier attempt has committed its transaction."""
    _write(logging.INFO, "task.commit_found", LOG_COMMIT_FOUND, {"id": task_id, "name": task})


def member_end_found(fields: RequestFields) -> None:
    """Log that a task is not run again, because the durable task that has called it already has its outcome."""
    _write(logging.INFO, "task.outcome_found", LOG_OUTCOME_FOUND, _data(fields))


def error_after_commit(fields: RequestFields, error: BaseException) -> None:
    """Log an error that does not fail an atomic task, because its transaction has committed."""
    data = _data(fields, exc=format_exception(shown_error(fields, error)))
    _write(logging.ERROR, "task.error_after_commit", LOG_AFTER_COMMIT, data)


def durable_duplicate(fields: RequestFields) -> None:
    """Log that a durable task was sent twice."""
    reason = "is not run again: a durable task with this name and id has been sent before"
    _write(logging.WARNING, "task.duplicate", LOG_DURABLE, _data(fields, reason=reason))


def run_shared(fields: RequestFields, leader_id: str) -> None:
    """Log that a call takes the outcome of an equal call."""
    reason = f"does not run: it shares the run of the equal call {leader_id}"
    _write(logging.INFO, "task.duplicate", LOG_DURABLE, _data(fields, reason=reason))


def durable_note(fields: RequestFields, reason: str) -> None:
    """Warn of a difference between a durable task and its journal."""
    _write(logging.WARNING, "task.journal", LOG_DURABLE, _data(fields, reason=reason))


def subtasks_left(run: Run, names: Sequence[str], reason: str) -> None:
    """Warn of asyncio tasks that outlive the failed or stopped run that has created them."""
    data = {"id": run.context.id or "", "name": run.task.name, "subtasks": ", ".join(names), "reason": reason}
    _write(logging.WARNING, "task.subtasks_left", LOG_SUBTASKS_LEFT, data)


def call_not_awaited(run: Run, call: str, file: str, line: int) -> None:
    """Log that a task has discarded the coroutine of a call such as `adelay`."""
    data = {"id": run.context.id or "", "name": run.task.name, "call": call, "file": file, "line": line}
    _write(logging.ERROR, "task.not_awaited", LOG_NOT_AWAITED, data)


def tick_left_out(message: Message, reason: str) -> None:
    """Log that a run of a periodic task is dropped."""
    _write(
        logging.WARNING, "task.skipped", LOG_TICK_LEFT_OUT, {"id": message.id, "name": message.task, "reason": reason}
    )


def blob_offload_failed(fields: RequestFields, error: BaseException) -> None:
    """Log that the large payloads of a finished task could not be written to the blob store."""
    _write(logging.WARNING, "task.not_offloaded", LOG_NOT_OFFLOADED, _data(fields, exc=_text(error)))


def message_refused(fields: RequestFields, error: BaseException) -> None:
    """Log that a message was decoded but cannot be run."""
    _write(logging.ERROR, "task.refused", LOG_UNREADABLE, _data(fields, exc=_text(error)))


def _text(error: BaseException | None) -> str:
    try:
        return str(error)[:1024]
    except Exception:  # noqa: BLE001 - __str__ is user code
        return type(error).__name__


def _data(fields: RequestLabels | RequestFields, **more: Any) -> dict[str, Any]:
    args, kwargs = fields.shown_reprs()
    return {
        "id": fields.id,
        "name": fields.shadow or fields.task,
        "args": args,
        "kwargs": kwargs,
        **more,
    }


def _write(level: int, action: str, text: str, data: Mapping[str, Any], error: BaseException | None = None) -> None:
    target = received_logger if text is LOG_RECEIVED else logger
    if not target.isEnabledFor(level):  # fast path: called several times per task
        return
    if level == logging.INFO and data["name"] == NOTE_TASK:  # the user has not called it, so only its errors matter
        return

    try:
        shown = data
        if not (data["id"].isprintable() and data["name"].isprintable()):
            shown = {**data, "id": escape_controls(data["id"]), "name": escape_controls(data["name"])}

        if level == logging.INFO and error is None:
            line = text % shown
            # Only the formatter escapes a line. In the most frequent one, all but the value is checked already.
            unchecked = data["return_value"] if text is LOG_SUCCESS else line
            # `write_info` writes the line without a `LogRecord`, and returns False if something may need the record.
            if unchecked.isprintable() and write_info(target, action, line):
                return

        # `Logger.log` would search the stack for its caller, which is always this function.
        exc_info = None if error is None else (type(error), error, error.__traceback__)
        record = target.makeRecord(target.name, level, __file__, 0, text, (dict(shown),), exc_info, "_write")
        record.action = action
        record.data = data
        target.handle(record)
    except (Exception, SystemExit):  # noqa: BLE001 - handlers are user code, and their errors must not affect the task
        return
