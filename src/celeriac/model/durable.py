"""The marks on the messages of durable tasks, and the parts of a durable run that a worker sees."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, Protocol

from celeriac.model.message import Message

TICKET_HEADER = "celeriac_durable"
"""The header of a continuation, which names the wait that it may end."""

COPY_PROPERTY = "celeriac_copy"
"""The property that tells apart the continuations of one wait. Unlike a header, it is not covered by a signature, so a
stored continuation can be published with a new value."""
COPY_BYTES = COPY_PROPERTY.encode("ascii")
"""Message properties without these bytes do not belong to a continuation."""

NOTIFY_TASK = "celery.notify"
"""The built-in task that delivers the outcome of `durable.call` to the task that waits for it."""
CALLER_HEADER = "celeriac_caller"
"""The header of that task: the id of the waiting task, the name of its call, and the number of the attempt."""

TIMER_S_MAX = 12 * 3600.0
"""The longest delay of a timer. Each delivery renews what the waiting task has stored, and recovers a lost wakeup."""

RecordPoint = Literal["before_record", "after_record"]
OnRecord = Callable[[RecordPoint, str], None]
"""Called with the name of a step before and after it is recorded. The sandbox kills its process there."""


def caller_of(options: Mapping[str, Any]) -> tuple[str, str, int] | None:
    """Return the `CALLER_HEADER` in the options of a signature, or None."""
    headers = options.get("headers")
    match headers.get(CALLER_HEADER) if isinstance(headers, Mapping) else None:
        case [str(task_id), str(name), int(attempt)]:
            return task_id, name, attempt
    return None


class Suspended(BaseException):
    """Ends the run of a durable task that waits. It is no `Exception`, and catching it does not keep the task running."""

    messages: Sequence[Message] = ()
    """The messages that continue the task, published with the end of this run."""


class DurableControl(Protocol):
    """The journal of a durable task, as the worker of one run uses it."""

    release_after_s: float
    """The delay of the message, if the run has given up because of its store or another run."""
    new_steps: list[tuple[str, float]]
    """The names of the steps that this run has recorded, with their durations in seconds."""

    def perform(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run the body like `Runnable.perform`, and record how it has ended."""
        ...
