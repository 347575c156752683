"""The node's view of one task message, with hooks that a task can override through its `Request` attribute."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timezone
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast

from celeriac._core.model.calls.call import RequestFields
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Delivery, Head, history_of
from celeriac._core.model.runs.context import Context, RunEnvironment, context_of
from celeriac._core.model.runs.run import ExceptionInfo, Runnable
from celeriac._core.wire.protocol2 import decode_request
from celeriac._core.wire.reprs import has_stub
from celeriac._core.wire.serialization.serializers import RUNS_CODE
from celeriac.worker.bootsteps.messages import ReceivedMessage
from celeriac.worker.config import WorkerConfig, shown_head

if TYPE_CHECKING:
    from celeriac.app.task import Task


def safe_formats(config: WorkerConfig) -> frozenset[str]:
    """Return the accepted serializers that the node may decode. Pickle is left out, because it runs the sender's code."""
    return frozenset(config.results.accept) - RUNS_CODE


class Request:
    """A task message that the worker has received. `task_received` passes one to its receivers.

    Name a subclass in a task's `Request` attribute to have its ``on_...`` methods called. They run in the node process,
    on the thread for user code, and only observe: the outcome does not wait for them, and their exceptions are logged.
    A hook that is replaced in this class before the worker starts is called for every task.

    Args:
        message: The claimed message.
        head: Its decoded headers.
        task: The registered task.
        config: The worker's configuration.
    """

    def __init__(self, message: Delivery, *, head: Head, task: Runnable, config: WorkerConfig) -> None:
        self._delivery = message
        self._config = config
        self.message = ReceivedMessage(message, safe_formats(config))
        self.task = cast("Task[Any, Any]", task)
        self.app = self.task.app
        self.hostname = config.hostname

        self.id = self.task_id = self.correlation_id = head.id
        self.type = head.task
        """The registered name of the task."""
        self.name = self.task_name = head.shadow or head.task
        self.root_id = head.root_id
        self.parent_id = head.parent_id
        self.group = head.group
        if has_stub(head.argsrepr, head.kwargsrepr):
            head = shown_head(config, self.app.tasks, head, message.message)
        self.argsrepr = head.argsrepr
        self.kwargsrepr = head.kwargsrepr

        self.time_limits = (head.time_limit_s, head.soft_time_limit_s)
        """The message's hard and soft limits in seconds."""
        self.eta = _moment(message.message.eta_at)
        self.expires = _moment(head.expires_at)
        self.reply_to = message.message.reply_to
        self.delivery_info = self.message.delivery_info

        self.time_start: float | None = None
        """The POSIX time at which the task started, once that is known."""
        self.worker_pid: int | None = None

    @cached_property
    def _fields(self) -> RequestFields | None:
        try:
            return decode_request(self._delivery.message, safe_formats(self._config))
        except CeleriacError:
            return None

    @property
    def args(self) -> Sequence[Any]:
        """The positional arguments. Empty if the body is pickled or is in the blob store."""
        return () if self._fields is None else self._fields.args

    @property
    def kwargs(self) -> Mapping[str, Any]:
        """The keyword arguments. Empty in the same cases as `args`."""
        return {} if self._fields is None else self._fields.kwargs

    @cached_property
    def request_dict(self) -> dict[str, Any]:
        """The message's headers, including custom ones, together with its arguments and delivery information."""
        names = ("id", "args", "kwargs", "hostname", "delivery_info", "reply_to", "correlation_id")
        headers = dict(self.message.headers)
        if self._fields is not None and has_stub(headers.get("argsrepr"), headers.get("kwargsrepr")):
            headers.update(argsrepr=self._fields.argsrepr, kwargsrepr=self._fields.kwargsrepr)
        return {**headers, "task": self.type, **{name: getattr(self, name) for name in names}}

    @property
    def _request_dict(self) -> dict[str, Any]:
        # Private in Celery, but applications read it.
        return self.request_dict

    @cached_property
    def context(self) -> Context:
        """The message in the form that a running task sees as ``self.request``."""
        if self._fields is None:
            return Context(self.request_dict, called_directly=False)
        is_repeat = history_of(self._delivery) > 0
        return context_of(self._fields, self.task._celeriac.policy, RunEnvironment(self.hostname), is_repeat)

    def info(self, safe: bool = False) -> dict[str, Any]:
        """Return the request as ``inspect active`` shows it. With `safe`, the arguments are given as text."""
        names = ("id", "name", "type", "hostname", "time_start", "delivery_info", "worker_pid")
        args, kwargs = (self.argsrepr, self.kwargsrepr) if safe else (self.args, self.kwargs)
        return {**{name: getattr(self, name) for name in names}, "args": args, "kwargs": kwargs}

    def humaninfo(self) -> str:
        """Return ``name[id]``."""
        return f"{self.name}[{self.id}]"

    def on_accepted(self, pid: int | None, time_accepted: float) -> None:
        """Called when the task has started in process `pid`, at the monotonic time `time_accepted`."""

    def on_timeout(self, soft: bool, timeout: float) -> None:
        """Called when the task exceeds its soft or hard time limit of `timeout` seconds."""

    def on_success(self, failed__retval__runtime: tuple[bool, str | None, float], **kwargs: Any) -> None:
        """Called when the task has returned, with False, the repr of its result, and its runtime in seconds."""

    def on_retry(self, exc_info: ExceptionInfo) -> None:
        """Called when the task will be retried."""

    def on_failure(self, exc_info: ExceptionInfo, send_failed_event: bool = True, return_ok: bool = False) -> None:
        """Called when the task has failed: it raised (`return_ok` is True), or exceeded its hard limit or crashed."""

    def __str__(self) -> str:
        return self.humaninfo()

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self.humaninfo()} {self.argsrepr} {self.kwargsrepr}>"


_HOOKS = {name: method for name, method in vars(Request).items() if name.startswith("on_")}
_DEFAULT_REQUEST = (None, "celery.worker.request:Request", "celery.worker.request.Request", Request)


def names_own_request(task: object) -> bool:
    """Return whether the attribute `Request` of a task is anything but this module's class or Celery's name for it."""
    return getattr(task, "Request", None) not in _DEFAULT_REQUEST


def has_replaced_hooks() -> bool:
    """Return whether a program has replaced a hook in `Request` itself, so that it applies to every task."""
    return any(getattr(Request, name) is not method for name, method in _HOOKS.items())


def _moment(at: float | None) -> datetime | None:
    try:
        return None if at is None else datetime.fromtimestamp(at, timezone.utc)
    except (OverflowError, OSError, ValueError):  # outside the range of datetime
        return None
