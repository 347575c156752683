"""The task signals that the node sends, and the hooks of `Task.Request`.

As in Celery, a `Request` object stands for one task message in the worker. A task *has hooks* if it names a subclass of
`Request`, or if the program has replaced a method of `Request` itself. The hooks are methods such as `on_accepted` and
`on_failure`, and all hooks for one message are called on the same object.

`celeriac.worker.observers.signals` queues the calls of `TaskNotifier`. They run on the node's thread for user code, so
that neither decoding a message nor user code delays the node's loop.
"""

from __future__ import annotations

import pkgutil
import time
from collections.abc import Mapping
from contextlib import suppress

from celeriac._core.engine.effects import FinalState
from celeriac._core.execution.failures import exception_of
from celeriac._core.model.errors import ImproperlyConfigured, TaskError
from celeriac._core.model.message import Delivery, Head
from celeriac._core.model.runs.run import ExceptionInfo, OutcomeSummary, Runnable
from celeriac._core.model.states import FAILURE, RETRY, REVOKED, SUCCESS
from celeriac._core.runtime.recent import RecentDict
from celeriac._core.runtime.signals import task_received, task_rejected, task_revoked, task_unknown
from celeriac._core.system.signals import Signals, signal_number
from celeriac._core.wire.ipc import DoneFrame
from celeriac._core.wire.records import decode_record
from celeriac.worker.bootsteps.messages import ReceivedMessage
from celeriac.worker.config import WorkerConfig
from celeriac.worker.control.snapshot import ClaimedTask
from celeriac.worker.request import Request, has_replaced_hooks, names_own_request, safe_formats

_REQUESTS_MAX = 10_000
"""The most requests that are kept between their hooks.

The limit is needed because a task may go on to another worker, and nothing then removes its request on this node.
"""


def request_classes(tasks: Mapping[str, Runnable]) -> dict[str, type[Request]]:
    """Return the `Request` class of each task that has hooks, by task name.

    Raises:
        ImproperlyConfigured: A task names something else.
    """
    classes = dict.fromkeys(tasks if has_replaced_hooks() else (), Request)
    for name, task in tasks.items():
        if not names_own_request(task):
            continue

        given = getattr(task, "Request", None)
        try:
            cls = pkgutil.resolve_name(given) if isinstance(given, str) else given
        except (ImportError, AttributeError, ValueError) as exc:
            raise ImproperlyConfigured(f"task {name}: Request={given!r} cannot be imported ({exc})") from exc
        if not (isinstance(cls, type) and issubclass(cls, Request)):
            raise ImproperlyConfigured(
                f"task {name}: Request={given!r} must be a subclass of {Request.__module__}.Request"
            )
        classes[name] = cls
    return classes


class TaskNotifier:
    """Reports what happens to a node's tasks to user code. Call it on the thread for user code.

    Args:
        consumer: The sender of the signals about messages.
    """

    def __init__(self, config: WorkerConfig, tasks: Mapping[str, Runnable], consumer: object) -> None:
        self._config = config
        self.tasks = tasks
        self._consumer = consumer
        self.hooked = request_classes(tasks)
        """The `Request` class of each task that has hooks."""
        self._requests = RecentDict[str, Request](_REQUESTS_MAX)
        """The requests with hooks, by `_key_of`."""
        self._terminated_by = RecentDict[str, str](_REQUESTS_MAX)
        """By task id, the name of the signal with which the task is being terminated."""

    def request_of(self, delivery: Delivery, head: Head) -> Request:
        """Return the request of a message. One with hooks is the same object from its arrival to its end."""
        request = self._requests.get(_key_of(head))
        if request is None:
            cls = self.hooked.get(head.task, Request)
            request = cls(delivery, head=head, task=self.tasks[head.task], config=self._config)
            if head.task in self.hooked:
                self._requests[_key_of(head)] = request
        return request

    def describe(self, claimed: ClaimedTask) -> Request:
        """Return a new request without hooks for a task of a snapshot. Any thread may call this."""
        request = Request(claimed.delivery, head=claimed.head, task=self.tasks[claimed.head.task], config=self._config)
        if claimed.started_at is not None:
            request.time_start = _wall_time(claimed.started_at)
            request.worker_pid = claimed.pid
        return request

    def _last_use(self, delivery: Delivery, head: Head) -> Request:
        """Return the request of a message that has ended, and forget it."""
        request = self.request_of(delivery, head)
        self._requests.pop(_key_of(head), None)
        return request

    def send_received(self, delivery: Delivery, head: Head) -> None:
        """Send `task_received`."""
        task_received.send(self._consumer, request=self.request_of(delivery, head))

    def send_unknown(self, delivery: Delivery, head: Head) -> None:
        """Send `task_unknown`."""
        message = ReceivedMessage(delivery, safe_formats(self._config))
        task_unknown.send(self._consumer, message=message, exc=KeyError(head.task), name=head.task, id=head.id)

    def send_rejected(self, delivery: Delivery) -> None:
        """Send `task_rejected` for a message that is not a task."""
        task_rejected.send(self._consumer, message=ReceivedMessage(delivery, safe_formats(self._config)), exc=None)

    def accept(self, delivery: Delivery, head: Head, pid: int | None, at: float) -> None:
        """Call `Request.on_accepted` for a task that started at the monotonic time `at`."""
        request = self.request_of(delivery, head)
        # A task that runs again after its process died is accepted again.
        if request.time_start is None or request.worker_pid != pid:
            request.time_start = _wall_time(at)
            request.worker_pid = pid
            request.on_accepted(pid, at)

    def time_out(self, delivery: Delivery, head: Head, soft: bool, limit_s: float) -> None:
        """Call `Request.on_timeout`."""
        self.request_of(delivery, head).on_timeout(soft, limit_s)

    def note_terminated(self, task_id: str, signal_name: str) -> None:
        """Remember the signal that terminates a task, for `task_revoked`."""
        self._terminated_by[task_id] = signal_name

    def finish(self, delivery: Delivery, head: Head, done: DoneFrame) -> None:
        """Call the hook for an outcome that a child has reported. For one that the node has decided, see `end`."""
        request = self._last_use(delivery, head)
        summary = done.summary or OutcomeSummary()
        if done.state == SUCCESS:
            # Celery passes this hook the tuple (failed, text of the result, run time).
            has_failed = False
            request.on_success((has_failed, summary.text, done.runtime_s))
        elif done.state == RETRY:
            request.on_retry(_exception_info(summary))
        elif done.state == FAILURE:
            request.on_failure(_exception_info(summary), return_ok=True)

    def end(self, delivery: Delivery, head: Head, final: FinalState) -> None:
        """Send `task_revoked` or call `Request.on_failure`, for a final state that the node has decided.

        The node decides if a task is revoked, expires, meets its hard time limit or loses its process. For an outcome
        that the task itself has produced, see `finish`.
        """
        request = self._last_use(delivery, head)
        if final.state != REVOKED:
            error = exception_of(final)
            request.on_failure(ExceptionInfo(error, f"{type(error).__name__}: {error}\n"))
            return

        terminated = "terminated" in final.args
        name = self._terminated_by.pop(head.id, "SIGTERM")
        signum = Signals.SIGTERM
        with suppress(ValueError):  # an unknown signal from another client falls back to SIGTERM
            signum = Signals(signal_number(name))

        task_revoked.send(
            request.task,
            request=request.context,
            terminated=terminated,
            signum=signum if terminated else None,
            expired="expired" in final.args,
        )


def _key_of(head: Head) -> str:
    """Return the key under which the request of a message is kept.

    The task id alone is not enough. A retry or a replacement has the same id, and may arrive before the hook for the
    end of the previous run has been called.
    """
    return f"{head.id} {head.task} {head.retries}"


def _wall_time(monotonic_at: float) -> float:
    return time.time() - (time.monotonic() - monotonic_at)


def _exception_info(summary: OutcomeSummary) -> ExceptionInfo:
    """Rebuild the exception that a child reported, as a client does that reads the task's result."""
    error = None if summary.error is None else decode_record(summary.error).result
    return ExceptionInfo(
        error if isinstance(error, BaseException) else TaskError(summary.text), summary.traceback or ""
    )
