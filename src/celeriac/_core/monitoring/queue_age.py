"""How long the messages of a queue have waited, for a worker's metrics and for `app.operations`."""

from __future__ import annotations

from collections.abc import Sequence

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Delivery, Head, PeekedMessage, history_of
from celeriac._core.model.ports import Broker
from celeriac._core.model.ports.backlog import ScannedMessage
from celeriac._core.rules.due_times import ready_at, sent_at_by_id
from celeriac._core.wire.protocol2 import decode_head


def sent_at(view: PeekedMessage, head: Head) -> float | None:
    """Return the POSIX time at which a message was sent, or None if neither the broker nor the message tells."""
    return (view.stored_at if isinstance(view, ScannedMessage) else None) or sent_at_by_id(head)


def wait_of(delivery: Delivery, head: Head, started_at: float) -> float | None:
    """Return the seconds from when a task could run to a POSIX time, or None if that is unknown or it has run before."""
    since = None if history_of(delivery) else ready_at(delivery.message, head, delivery.stored_at)
    return None if since is None else max(0.0, started_at - since)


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
