"""The allow-list of plain jobs, which need no decision of their own and are therefore handled in bulk."""

from __future__ import annotations

from operator import attrgetter

from celeriac.model.hidden import ENCRYPTED_TEXT
from celeriac.model.message import OWN_NAME_START, Delivery, Head
from celeriac.model.policy import TaskPolicy

PLAIN_OPTIONS = frozenset(
    {
        "name",
        "time_limit_s",
        "soft_time_limit_s",
        "acks_late",
        "acks_on_failure",
        "acks_on_timeout",
        "reject_on_worker_lost",
        "ignore_result",
        "track_started",
        "store_errors_even_if_ignored",
        "expires_s",
        "pool",
        "send_events",
        "keep_failures",
    }
)
"""The fields of `TaskPolicy` that a plain task may set. Any other, and so any new one, must have its default."""

_other_options = attrgetter(*(name for name in TaskPolicy.__struct_fields__ if name not in PLAIN_OPTIONS))
_DEFAULTS = _other_options(TaskPolicy(""))


def is_plain_task(task: TaskPolicy) -> bool:
    """Return whether a task has only allowed options, and is acknowledged after its run."""
    return task.acks_late is not False and _other_options(task) == _DEFAULTS


def is_plain_delivery(delivery: Delivery, head: Head) -> bool:
    """Return whether a delivery is a first run, without links, an expiry, or a header or property of Celeriac's own."""
    properties = delivery.message.properties
    return not (
        delivery.history
        or (delivery.redelivered and delivery.history is None)
        or delivery.crashes
        or delivery.cancelled
        or delivery.needs_start_record
        or head.linked
        or head.id != delivery.message.id  # the child reads no header before the run
        or head.task != delivery.message.task
        or head.argsrepr == ENCRYPTED_TEXT
        or head.has_own_headers
        or head.expires_at is not None
        or (properties and properties.find(OWN_NAME_START) >= 0)
    )
