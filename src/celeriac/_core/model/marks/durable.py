"""The marks on the messages of durable tasks, and the parts of a durable run that a worker sees."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, Protocol

from msgspec import Struct

from celeriac._core.model.errors import TaskPredicate, TaskRevokedError
from celeriac._core.model.message import Message

TICKET_HEADER = "celeriac_durable"
"""The header of a continuation, which names the wait that it may end."""

COPY_PROPERTY = "celeriac_copy"
"""The property that tells apart the continuations of one wait. Unlike a header, it is not covered by a signature, so a
stored continuation can be published with a new value."""
COPY_BYTES = COPY_PROPERTY.encode("ascii")
"""Message properties without these bytes do not belong to a continuation."""

PAUSE_PROPERTY = "celeriac_pause"
"""Marks the continuation of a task with cluster-wide limits that has ended its run without waiting for anything."""
PAUSE_BYTES = f'"{PAUSE_PROPERTY}"'.encode("ascii")

SENT_PROPERTY = "celeriac_sent"
"""The property that tells a second call with the same id from a redelivery: the POSIX time of the call, a colon, and a
random id. Only a sender that knows that the task is durable adds it."""

NOTIFY_TASK = "celery.notify"
"""The built-in task that passes an event from a transaction to a durable task, or the outcome of a member of its
`durable.call` whose worker could not store it."""
CALLER_HEADER = "celeriac_caller"
"""The header of that task for the outcome of a call. It has the fields of a `Caller`."""
STORE_HEADER = "celeriac_store"
"""The header beside it, by which a member's worker tells whether it has the caller's state store and formats."""

TIMER_S_MAX = 12 * 3600.0
"""The longest delay of a timer. Each delivery renews what the waiting task has stored, and recovers a lost wakeup."""

RecordPoint = Literal["before_record", "after_record"]
OnRecord = Callable[[RecordPoint, str], None]
"""Called with the name of a step before and after it is recorded. The sandbox kills its process there."""


class Caller(NamedTuple):
    """The durable task that waits for one member of a call. A call that is no group has one member."""

    task_id: str
    task: str
    key: str
    """The key of the call in the journal."""
    call_id: str
    member: int
    size: int
    attempt: int
    """How often this member was sent before."""


def caller_of(options: Mapping[str, Any]) -> Caller | None:
    """Return the `CALLER_HEADER` in the options of a signature, or None."""
    headers = options.get("headers")
    match headers.get(CALLER_HEADER) if isinstance(headers, Mapping) else None:
        case [str(task_id), str(task), str(key), str(call_id), int(member), int(size), int(attempt)]:
            return Caller(task_id, task, key, call_id, member, size, attempt)
    return None


class MemberEnd(Struct, frozen=True):
    """The outcome of a member of a call, which its worker has yet to pass to the caller."""

    caller: Caller
    value: Any
    """The result, which may be a `PassedResult`, or an error record."""
    is_error: bool
    at: float
    options: Mapping[str, Any]
    """The call options for `NOTIFY_TASK`, in case the outcome has to be sent."""
    failed_id: str = ""
    """The task whose own error this is. It is empty for a value, and for the error of a chord."""


class Recipient(Struct, frozen=True, array_like=True):
    """The durable task that an event is for. The sender may not know its name or queue."""

    task_id: str
    task: str | None = None
    queue: str | None = None


class Cancelled(BaseException):
    """A durable call raises this once after the task was revoked. It is no `Exception`.

    The durable calls after it run as usual, as clean-up. The task ends REVOKED, also if it returns. A task that is
    revoked before its first run never starts, and so does not clean up.
    """


class Suspended(BaseException):
    """Ends the run of a durable task that waits. It is no `Exception`, and catching it does not keep the task running."""

    messages: Sequence[Message] = ()
    """The messages that continue the task, published with the end of this run."""


class Replacing(BaseException):
    """Carries `Replaced`, as its cause, out of a durable body, where ``except Exception`` would take that for a failure."""


class Revoked(BaseException):
    """Ends the run of a revoked durable task. The node then ends the task as it ends any revoked one."""


class RetryTerms(NamedTuple):
    """The count and the options by which `Task.retry` decides, for a task or for one step."""

    retries: int
    max_retries: int | None
    default_delay_s: float


class OutputPlace(NamedTuple):
    """The place in a durable task at which it emits a value or reports a state."""

    key: str
    """The key of the running step or, outside a step, of the last call that has returned to this branch."""
    attempt: int = 0
    """The number of the step's attempt within this run, from 1. It is 0 outside a step."""
    item: int = 0
    """How many items a loop has finished."""
    is_replayed: bool = False
    """Whether an earlier run got further, at least in another branch."""
    is_stored: bool = False
    """Whether the body itself got further, so that the earlier run has certainly stored this output."""
    is_abandoned: bool = False
    """Whether a retry or a suspension is decided, so that the task goes on whatever this code does."""


class RunningStep(Protocol):
    """A step or a loop whose function is running, as `Task.retry` uses it."""

    def retry_terms(self, max_retries: int | None) -> RetryTerms:
        """Return the step's own count and options. `max_retries` overrides its limit, unless it is None."""
        ...

    def request_retry(self, options: Mapping[str, Any], cause: BaseException | None) -> None:
        """Retry the step with these call options, however its function ends. Raises Reject if they are invalid."""
        ...


class DurableControl(Protocol):
    """The journal of a durable task, as the worker of one run uses it."""

    new_steps: list[tuple[str, float]]
    """The names of the steps that this run has recorded, with their durations in seconds."""
    follows_retry: bool
    """Whether the task has waited for a retry or has failed, so that its stored state is out of date."""
    is_dry: bool
    """Whether it only checks the code against the journal, and must change nothing."""
    has_lost_state: bool
    """Whether the start of this run has overwritten the task's custom state."""
    eager_caller: Caller | None
    """The member of a call that an eager run is running."""

    @property
    def release_after_s(self) -> float:
        """The delay of the message, if the run has given up because of its store or another run."""
        ...

    @property
    def is_in_body(self) -> bool:
        """Whether the body has begun and not ended."""
        ...

    @property
    def is_replaying(self) -> bool:
        """Whether an earlier run has already got beyond this point of the body."""
        ...

    def enclose(self, body: Callable[[], Any]) -> Any:
        """Like `perform`, for a body that is called as a function."""
        ...

    def perform(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run the body like `Runnable.perform`, and record how it has ended."""
        ...

    def has_custom_state(self) -> bool:
        """Read whether an earlier run has left a custom state that the replay would not store again."""
        ...

    def output_place(self) -> OutputPlace | None:
        """Return the place of the calling code, or None outside the body."""
        ...

    async def finish_steps(self) -> None:
        """Let the running steps end and be recorded, before the asyncio tasks that run them are cancelled."""
        ...

    def running_step(self) -> RunningStep | None:
        """Return the step whose function the caller is in, or None."""
        ...

    def end_with(self, predicate: TaskPredicate) -> None:
        """End the run with this exception even if the body catches it, and begin no further call. The first one counts."""
        ...

    def has_raised(self, error: BaseException) -> bool:
        """Return whether a durable call has raised `error`. That call has had its automatic retries."""
        ...


def cancelled_id_error(task: str, task_id: str) -> TaskRevokedError:
    """Return the error for a new call under the id of a durable task that was cancelled."""
    return TaskRevokedError(f"task_id: {task}[{task_id}] was cancelled and does not run again; use a new id")
