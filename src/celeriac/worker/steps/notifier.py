"""The task signals that the node sends, and the hooks of `Task.Request`.

The node's thread only queues a call. Messages are decoded and user code is called on the thread for user code.
"""

from __future__ import annotations

import pkgutil
import signal
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from celeriac.core.engine.effects import FinalState, InterruptJob
from celeriac.core.engine.interrupts import limits_of
from celeriac.core.engine.state import EngineState, InFlightJob
from celeriac.execution.failures import exception_of
from celeriac.model.errors import ImproperlyConfigured, TaskError
from celeriac.model.message import Delivery, Head, Message, Receipt
from celeriac.model.process_signals import signal_number
from celeriac.model.run import ExceptionInfo, OutcomeSummary, Runnable
from celeriac.model.states import FAILURE, RETRY, REVOKED, SUCCESS
from celeriac.runtime.signals import task_received, task_rejected, task_revoked, task_unknown
from celeriac.wire.ipc import DoneFrame
from celeriac.wire.records import decode_record
from celeriac.worker.config import WorkerConfig
from celeriac.worker.control.snapshot import HeldTask
from celeriac.worker.request import Request, safe_formats
from celeriac.worker.steps.hub import Hub
from celeriac.worker.steps.messages import ReceivedMessage

NODE_SIGNALS = (task_received, task_revoked, task_unknown, task_rejected)
"""The node calls its notifier only if one of these has a receiver, or a task is in `TaskNotifier.hooked`."""
_REQUESTS_MAX = 10_000
"""The most requests that are kept between their hooks. Those of tasks that went to another worker are never ended."""
_DEFAULT_REQUEST = ("celery.worker.request:Request", "celery.worker.request.Request")


def request_classes(tasks: Mapping[str, Runnable]) -> dict[str, type[Request]]:
    """Return the `Request` subclasses that tasks name, by task name.

    Raises:
        ImproperlyConfigured: A task names something else.
    """
    classes: dict[str, type[Request]] = {}
    for name, task in tasks.items():
        given = getattr(task, "Request", None)
        if given is None or given is Request or given in _DEFAULT_REQUEST:
            continue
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
    """Reports what happens to a node's tasks to user code. Call the ``on_`` methods on the node's thread.

    Args:
        consumer: The sender of the signals about messages.
    """

    def __init__(self, config: WorkerConfig, tasks: Mapping[str, Runnable], hub: Hub, consumer: object) -> None:
        self._config = config
        self.tasks = tasks
        self._hub = hub
        self._consumer = consumer
        self.hooked = request_classes(tasks)
        """The tasks that have their own `Request` class."""
        self._requests: OrderedDict[str, Request] = OrderedDict()
        """The requests with hooks, by task id. Used only on the thread for user code, as is the next."""
        self._terminated_by: OrderedDict[str, str] = OrderedDict()

    # On the node's thread.

    def on_received(self, delivery: Delivery, head: Head | None) -> None:
        """Report a message that has arrived at this node for the first time. `head` is None if it is not a task."""
        if head is None:
            if task_rejected.receivers:
                self._hub.notify(self._send_rejected, delivery)
        elif delivery.cancelled or (head.expires_at is not None and head.expires_at <= time.time()):
            pass  # reported as revoked when it is settled
        elif head.task not in self.tasks:
            if task_unknown.receivers:
                self._hub.notify(self._send_unknown, delivery, head)
        elif task_received.receivers:
            self._hub.notify(self._send_received, delivery, head)

    def on_started(self, state: EngineState, seen: Sequence[tuple[int, int, float]], pids: Mapping[int, int]) -> None:
        """Report jobs that were seen running, given as (child id, job number, monotonic time)."""
        for child, seq, at in seen:
            job = _find_job(state, child, seq)
            if job is not None and job.head.task in self.hooked and not job.concluding:
                self._hub.notify(self._accept, job.arrival.delivery, job.head, pids.get(child), at)

    def on_interrupted(self, state: EngineState, effect: InterruptJob) -> None:
        """Report a time limit, or remember the signal that terminates a job."""
        job = _find_job(state, effect.child, effect.seq)
        if job is None:
            return
        delivery, head, final = job.arrival.delivery, job.head, job.final
        if effect.how == "terminate":
            self._hub.notify(_remember, self._terminated_by, head.id, effect.signal)
        elif head.task not in self.hooked:
            pass
        elif effect.how == "soft":
            self._hub.notify(self._time_out, delivery, head, True, limits_of(state, job)[0])
        elif final is not None and final.error == "TimeLimitExceeded":
            self._hub.notify(self._time_out, delivery, head, False, final.args[0])

    def on_finished(self, job: InFlightJob, done: DoneFrame, pid_of_child: Callable[[], int | None]) -> None:
        """Report a job that has finished in its child."""
        if job.lost or job.confirming:
            return
        if job.concluding:
            if job.final is not None:
                self.on_ended(job.arrival.delivery, job.head, job.final)
        elif job.broken and job.final is not None and done.state in (FAILURE, RETRY):
            pass  # reported later, with the cause of the interruption
        elif job.head.task in self.hooked:
            started_at = time.monotonic() - done.runtime_s
            self._hub.notify(self._accept, job.arrival.delivery, job.head, pid_of_child(), started_at)
            self._hub.notify(self._finish, job.arrival.delivery, job.head, done)

    def on_ended(self, delivery: Delivery | None, head: Head, final: FinalState) -> None:
        """Report a final state that the node decided. `delivery` is None if the message was acknowledged early."""
        if head.task in self.tasks and (head.task in self.hooked or final.state == REVOKED):
            bare = delivery or Delivery(Message(head.id, head.task, "", b"", b""), Receipt(0, 0))
            self._hub.notify(self._end, bare, head, final)

    # On the thread for user code.

    def request_of(self, delivery: Delivery, head: Head) -> Request:
        """Return the request of a message. One with hooks is the same object from its arrival to its end."""
        request = self._requests.get(head.id)
        if request is None:
            cls = self.hooked.get(head.task, Request)
            request = cls(delivery, head=head, task=self.tasks[head.task], config=self._config)
            if cls is not Request:
                _remember(self._requests, head.id, request)
        return request

    def describe(self, held: HeldTask) -> Request:
        """Return a new request without hooks for a task of a snapshot. Any thread may call this."""
        request = Request(held.delivery, head=held.head, task=self.tasks[held.head.task], config=self._config)
        if held.started_at is not None:
            request.time_start, request.worker_pid = _wall_time(held.started_at), held.pid
        return request

    def _last_use(self, delivery: Delivery, head: Head) -> Request:
        request = self.request_of(delivery, head)
        self._requests.pop(head.id, None)
        return request

    def _send_received(self, delivery: Delivery, head: Head) -> None:
        task_received.send(self._consumer, request=self.request_of(delivery, head))

    def _send_unknown(self, delivery: Delivery, head: Head) -> None:
        message = ReceivedMessage(delivery, safe_formats(self._config))
        task_unknown.send(self._consumer, message=message, exc=KeyError(head.task), name=head.task, id=head.id)

    def _send_rejected(self, delivery: Delivery) -> None:
        task_rejected.send(self._consumer, message=ReceivedMessage(delivery, safe_formats(self._config)), exc=None)

    def _accept(self, delivery: Delivery, head: Head, pid: int | None, at: float) -> None:
        request = self.request_of(delivery, head)
        # A task that runs again after its process died is accepted again.
        if request.time_start is None or request.worker_pid != pid:
            request.time_start, request.worker_pid = _wall_time(at), pid
            request.on_accepted(pid, at)

    def _time_out(self, delivery: Delivery, head: Head, soft: bool, limit_s: float) -> None:
        self.request_of(delivery, head).on_timeout(soft, limit_s)

    def _finish(self, delivery: Delivery, head: Head, done: DoneFrame) -> None:
        request, summary = self._last_use(delivery, head), done.said or OutcomeSummary()
        if done.state == SUCCESS:
            request.on_success((False, summary.text, done.runtime_s))
        elif done.state == RETRY:
            request.on_retry(_exception_info(summary))
        elif done.state == FAILURE:
            request.on_failure(_exception_info(summary), return_ok=True)

    def _end(self, delivery: Delivery, head: Head, final: FinalState) -> None:
        request = self._last_use(delivery, head)
        if final.state != REVOKED:
            error = exception_of(final)
            request.on_failure(ExceptionInfo(error, f"{type(error).__name__}: {error}\n"))
            return
        terminated, name = "terminated" in final.args, self._terminated_by.pop(head.id, "SIGTERM")
        signum = signal.SIGTERM
        with suppress(ValueError):  # an unknown signal from another client falls back to SIGTERM
            signum = signal.Signals(signal_number(name))
        task_revoked.send(
            request.task,
            request=request.context,
            terminated=terminated,
            signum=signum if terminated else None,
            expired="expired" in final.args,
        )


def _find_job(state: EngineState, child_id: int, seq: int) -> InFlightJob | None:
    child = state.children.get(child_id)
    return None if child is None else child.in_flight.get(seq)


def _wall_time(monotonic_at: float) -> float:
    return time.time() - (time.monotonic() - monotonic_at)


def _remember(known: OrderedDict[str, Any], task_id: str, value: Any) -> None:
    known[task_id] = value
    if len(known) > _REQUESTS_MAX:
        known.popitem(last=False)


def _exception_info(summary: OutcomeSummary) -> ExceptionInfo:
    """Rebuild the exception that a child reported, as a client does that reads the task's result."""
    error = None if summary.error is None else decode_record(summary.error).result
    return ExceptionInfo(
        error if isinstance(error, BaseException) else TaskError(summary.text), summary.traceback or ""
    )
