"""How long the messages of a queue have waited, for a worker's metrics and for `app.operations`."""

from __future__ import annotations

from collections.abc import Sequence

from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.ids import created_at
from celeriac._core.model.marks.durable import COPY_BYTES
from celeriac._core.model.marks.snoozes import SNOOZED_BYTES
from celeriac._core.model.message import Delivery, Head, Message, PeekedMessage, history_of
from celeriac._core.model.ports import Broker
from celeriac._core.model.ports.backlog import ScannedMessage
from celeriac._core.wire.protocol2 import decode_head


def sent_at(view: PeekedMessage, head: Head) -> float | None:
    """Return the POSIX time at which a message was sent, or None if neither the broker nor the message tells."""
    return (view.stored_at if isinstance(view, ScannedMessage) else None) or _sent_at(head)


def _sent_at(head: Head) -> float | None:
    # Messages have no send time, but the ids that Celeriac generates do. The id of a retry, or of a step that follows
    # another task, is older than its message.
    return None if head.retries or head.parent_id else created_at(head.id)


def is_resumed(message: Message) -> bool:
    """Return whether a message continues a task that has snoozed or was suspended."""
    return COPY_BYTES in message.properties or SNOOZED_BYTES in message.properties


def ready_at(message: Message, head: Head, known_sent_at: float | None = None) -> float | None:
    """Return the POSIX time from which a message could run, or None if that is not known."""
    # The id of a durable or snoozed task tells when it began, not when it was woken.
    at = known_sent_at or (None if is_resumed(message) else _sent_at(head))
    return max(filter(None, (at, message.eta_at)), default=None)


def wait_of(delivery: Delivery, head: Head, started_at: float) -> float | None:
    """Return the seconds from when a task could run to a POSIX time, or None if that is unknown or it has run before."""
    since = None if history_of(delivery) else ready_at(delivery.message, head, delivery.stored_at)
    return None if since is None else max(0.0, started_at - since)


def has_outdated_time(task: TaskPolicy | None, *, history: int, was_delivered: bool) -> bool:
    """Return whether a message may have run or been put off since its `ready_at`.

    A message keeps its times when it returns to the broker. It does so after an interrupted run, which `history` shows.
    A task that looks its calls up in the state store, such as a debounced one, also returns a message with a delay of its
    own, which leaves no trace.
    """
    may_be_put_off = task is not None and task.sender_reads_state(has_id=True)
    return bool(history) or (was_delivered and may_be_put_off)


def view_ready_at(view: PeekedMessage) -> float | None:
    """Return `ready_at` for a message in a queue."""
    try:
        head = decode_head(view.message, ("json",))
    except CeleriacError:  # the node reports a malformed message when it arrives
        head = Head(view.message.id, view.message.task)
    return ready_at(view.message, head, sent_at(view, head))


def fronts_of(broker: Broker, queue: str) -> Sequence[PeekedMessage] | None:
    """Return the first ready message of each priority. The oldest one without a lane is among them.

    Returns:
        None if the broker has no view inside a queue. On RabbitMQ, looking would redeliver the messages.
    """
    if broker.backlog is not None:
        return broker.backlog.fronts(queue)
    if broker.facts.admin_sees_all and broker.facts.peeks and broker.admin is not None:
        return broker.admin.peek(queue, 1, "ready")
    return None
