"""The functions through which Celery runs a task, which monitoring agents such as Sentry's replace.

A *tracer* is the function that `build_tracer` returns for a task, and a call of it is one run of that task. An agent
replaces `build_tracer` in order to wrap each tracer in its own code.

Celeriac's worker needs no tracers. But if `build_tracer` has been replaced, it builds a tracer for each task and runs
the task inside it (`_run_traced`). Coroutine tasks are not traced. Called in any other way, a tracer runs its task
eagerly.
"""

from __future__ import annotations

import functools
import inspect
import logging
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, NamedTuple

from celeriac import Task, states
from celeriac._core.logs import tasks as lines
from celeriac._core.model.runs.context import Run
from celeriac._core.model.runs.run import ExceptionInfo, JobResult
from celeriac.app.base import Celeriac
from celeriac.canvas.eager import run_eagerly
from celeriac.worker.child.execute import RUN_WRAPPERS

__all__ = ["TraceInfo", "build_tracer", "reset_worker_optimizations", "setup_worker_optimizations", "trace_task"]

logger = logging.getLogger(__name__)

# The formats of the worker's lines, which programs replace.
LOG_RECEIVED, LOG_SUCCESS, LOG_RETRY = lines.LOG_RECEIVED, lines.LOG_SUCCESS, lines.LOG_RETRY
LOG_FAILURE, LOG_IGNORED, LOG_REJECTED = lines.LOG_FAILURE, lines.LOG_IGNORED, lines.LOG_REJECTED
# For the `action` of a log record, the name of the variable above that holds its format.
_FORMATS = {
    "task.received": "LOG_RECEIVED",
    "task.succeeded": "LOG_SUCCESS",
    "task.retry": "LOG_RETRY",
    "task.raised": "LOG_FAILURE",
    "task.raised_expected": "LOG_FAILURE",
    "task.ignored": "LOG_IGNORED",
    "task.rejected": "LOG_REJECTED",
}
_DESCRIPTIONS = {
    "task.raised": "raised unexpected",
    "task.raised_expected": "raised expected",
    "task.ignored": "ignored",
}


class _OwnFormats(logging.Filter):
    """Give a line about a task the format that the program has assigned in this module."""

    def filter(self, record: Any) -> bool:
        action = getattr(record, "action", "")
        if not self.admits(record.levelno, action):
            record.msg = globals()[_FORMATS[action]]
            record.args["description"] = _DESCRIPTIONS.get(action, "")
            if action == "task.raised" and "%(traceback)" not in record.msg:
                record.msg += "\n%(traceback)s"
        return True

    def admits(self, _level: int, action: str) -> bool:
        """Return whether the program has left the format of this line unchanged.

        Celeriac's logging asks this too. If a filter would change nothing, it may write the line without creating a
        log record and calling `filter`.
        """
        name = _FORMATS.get(action)
        return name is None or globals()[name] is getattr(lines, name)


lines.logger.addFilter(_OwnFormats())
lines.received_logger.addFilter(_OwnFormats())

_REQUEST_FIELDS = (
    "id", "task", "args", "kwargs", "retries", "root_id", "parent_id", "group", "hostname", "delivery_info", "eta",
    "expires", "reply_to", "correlation_id", "origin", "properties",
)  # fmt: skip
_worker_run: ContextVar[Callable[[], JobResult] | None] = ContextVar("celery_traced_run", default=None)
"""The function that carries out the worker's run. `_run_traced` sets it, and the next call of a tracer calls it."""


class TraceInfo(NamedTuple):
    """The state and the exception of a run that did not succeed."""

    state: str
    retval: Any = None


class trace_ok_t(NamedTuple):  # noqa: N801 - Celery's name
    """What a tracer returns. In a worker, `retval` is None, because the result is already encoded."""

    retval: Any
    info: TraceInfo | None
    runtime: float | None
    retstr: str | None


def task_has_custom(task: Any, attr: str) -> bool:
    """Return whether the task's class overrides this attribute of `Task`."""
    return any(attr in vars(cls) for cls in task.__class__.__mro__ if cls not in Task.__mro__)


def build_tracer(name: str, task: Any, *_args: Any, propagate: bool = False, **_options: Any) -> Callable[..., Any]:  # noqa: ARG001
    """Return the function ``(uuid, args, kwargs, request)`` that runs `task`. With `propagate`, an eager run raises."""
    if type(task) is not task.__class__ and hasattr(task, "_self_wrapper"):
        # An agent has put the task into a proxy of the package wrapt, and expects the body to be called through that.
        task.__wrapped__._celeriac.call_through(task)

    def trace(uuid: str, args: Any, kwargs: Any, request: Any = None) -> trace_ok_t:
        run = _worker_run.get()
        if run is not None:
            # Cleared, so that a tracer which the task's body calls makes an eager run.
            _worker_run.set(None)
            job = run()
            return trace_ok_t(None, None if job.state == states.SUCCESS else TraceInfo(job.state), job.runtime_s, None)

        given, started = request or {}, time.monotonic()
        options = {"task_id": uuid, "headers": given.get("headers"), "ignore_result": given.get("ignore_result")}
        options.update(link=given.get("callbacks"), link_error=given.get("errbacks"))
        done = run_eagerly(task, tuple(args or ()), dict(kwargs or {}), options, given.get("retries") or 0, propagate)

        if done.state == states.SUCCESS:
            return trace_ok_t(done.result, None, time.monotonic() - started, None)
        value = ExceptionInfo(done.result, done.traceback) if done.traceback else done.result
        return trace_ok_t(value, TraceInfo(done.state, done.result), None, None)

    return trace


def trace_task(task: Any, uuid: str, args: Any, kwargs: Any, request: Any = None, **options: Any) -> trace_ok_t:
    """Run a task eagerly inside its tracer."""
    return build_tracer(task.name, task, **options)(uuid, args, kwargs, request or {})


def setup_worker_optimizations(app: Celeriac, hostname: str | None = None) -> None:
    """Do nothing, because a worker needs no such setup."""


def reset_worker_optimizations(app: Celeriac | None = None) -> None:
    """Do nothing, as `setup_worker_optimizations` does."""


_original_build_tracer = build_tracer


def _tracer_of(task: Any) -> Callable[..., Any]:
    """Return the task's tracer, which is built again if `build_tracer` has been replaced since."""
    builder, tracer = vars(task).get("_tracer", (None, None))
    if builder is not build_tracer:
        # `builder` is None only for the task's first tracer, so `run` is wrapped once.
        if builder is None and task._celeriac.retried_errors and not task_has_custom(task, "__call__"):
            task.run = _retrying(task, task.run)
        # An agent may wrap `__call__` in the class. The worker therefore calls the task object itself, which makes
        # Python look up that method for each run.
        if task_has_custom(task, "__call__"):
            task._celeriac.call_through(task)
        tracer = build_tracer(task.name, task, task.app.loader, app=task.app)
        task._tracer = (build_tracer, tracer)  # noqa: SLF001 - this module's own attribute
    return tracer


def _retrying(task: Any, body: Callable[..., Any]) -> Callable[..., Any]:
    """Apply `autoretry_for` inside `run`, so that an agent which wraps `run` sees a retry and not a failure."""

    @functools.wraps(body)
    def run(*args: Any, **kwargs: Any) -> Any:
        try:
            return body(*args, **kwargs)
        except Exception as error:
            again = task._celeriac.retry_automatically(error)
            if again is error:
                raise
            raise again from error

    return run


def _run_traced(run: Run, perform: Callable[[], JobResult]) -> JobResult:
    """Carry out a worker's run exactly once, whatever the tracer does."""
    task, context = run.task, run.context
    if build_tracer is _original_build_tracer or inspect.iscoroutinefunction(task.run):
        return perform()

    # The tracer calls `perform_and_keep` through `_worker_run`, but an agent's wrapper may swallow or change what that
    # returns or raises. So the outcome is kept in this list, which stays empty until the run has ended.
    ended: list[JobResult | BaseException] = []

    def perform_and_keep() -> JobResult:
        try:
            job = perform()
        except BaseException as error:
            ended.append(error)
            raise
        ended.append(job)
        return job

    headers = dict(context.headers or {})
    request = {**headers, **{name: context.get(name) for name in _REQUEST_FIELDS}, "headers": headers}

    token = _worker_run.set(perform_and_keep)
    try:
        _tracer_of(task)(context.id, context.args, context.kwargs, request)
    except Exception as error:
        if error not in ended:
            logger.exception("The tracer of task %s[%s] failed", task.name, context.id)
    finally:
        _worker_run.reset(token)

    # The outcome is that of the run, not of the tracer. If the tracer has not started the run, it happens here.
    if not ended:
        return perform()
    if isinstance(ended[0], BaseException):
        raise ended[0]
    return ended[0]


RUN_WRAPPERS[:] = [_run_traced]


def get_task_name(request: Any, default: str) -> str:
    """Return the name under which a call is shown: its ``shadow`` if it has one, or else `default`."""
    shadow: str | None = getattr(request, "shadow", None)
    return shadow or default
