"""Since when a message could have run, as far as the message and its broker tell."""

from __future__ import annotations

from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.ids import created_at
from celeriac._core.model.marks.durable import COPY_BYTES
from celeriac._core.model.marks.snoozes import SNOOZED_BYTES
from celeriac._core.model.message import Delivery, Head, Message, history_of


def sent_at_by_id(head: Head) -> float | None:
    """Return the POSIX time at which a message was sent, if its id tells."""
    # Messages have no send time, but the ids that Celeriac generates do. The id of a retry, or of a step that follows
    # another task, is older than its message.
    return None if head.retries or head.parent_id else created_at(head.id)


def ready_at(message: Message, head: Head, known_sent_at: float | None = None) -> float | None:
    """Return the POSIX time from which a message could run, or None if that is not known."""
    # The id of a durable or snoozed task tells when it began, not when it was woken.
    is_resumed = COPY_BYTES in message.properties or SNOOZED_BYTES in message.properties
    at = known_sent_at or (None if is_resumed else sent_at_by_id(head))
    return max(filter(None, (at, message.eta_at)), default=None)


def has_outdated_time(task: TaskPolicy | None, *, history: int, was_delivered: bool) -> bool:
    """Return whether a message may have run or been put off since its `ready_at`.

    A message keeps its times when it returns to the broker. It does so after an interrupted run, which `history` shows.
    A unique, debounced or durable task also returns it with a delay of its own, which leaves no trace.
    """
    may_be_put_off = task is not None and (task.compares_calls or task.is_durable)
    return bool(history) or (was_delivered and may_be_put_off)


def waits_since(task: TaskPolicy, delivery: Delivery, head: Head) -> float | None:
    """Return the POSIX time since which a claimed message has waited for its start, or None if that is not known."""
    if has_outdated_time(task, history=history_of(delivery), was_delivered=delivery.redelivered):
        return None
    return ready_at(delivery.message, head, delivery.stored_at)
