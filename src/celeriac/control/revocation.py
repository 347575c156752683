"""Revoked tasks that wait in the broker: which can be marked REVOKED at once, and which must not wait until they are due."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from functools import cache
from typing import Literal

from msgspec.structs import replace

from celeriac.model.message import Message, Record
from celeriac.model.ports import Backend, Broker, BrokerAdmin
from celeriac.model.ports.backlog import Change, ScannedMessage
from celeriac.model.states import READY_STATES

log = logging.getLogger("celeriac.operations")

REVOKED_MAX = 50_000
"""How many revoked ids a node remembers and exchanges with others. A Celery worker has the same limit."""
_STEP_SIZE = 500
_STEPS_MAX = 10
"""A revocation looks at this many steps of the delayed messages of a queue that has lanes."""


def can_revoke_waiting(broker: Broker) -> bool:
    """Return whether the broker can both keep a revoked task from starting and show that no node holds it.

    Otherwise the REVOKED result is written only when a node takes the task.
    """
    finds_delayed = broker.admin is not None and broker.admin.finds_delayed
    return broker.facts.cancels and (broker.facts.admin_sees_all or finds_delayed)


def free_lanes(broker: Broker, ids: Sequence[str]) -> None:
    """Make the delayed, ordered messages of the already cancelled `ids` due, so that a node discards them.

    Each would otherwise hold up its lane until its countdown ends.
    """
    if broker.backlog is None:
        return
    wanted = set(ids)

    def rewrite(view: ScannedMessage) -> Message | Literal["keep"]:
        message = view.message
        return replace(message, eta_at=time.time()) if message.ordered and message.id in wanted else "keep"

    for queue in broker.backlog.queues_held_up_by(ids):
        cursor = None
        for _ in range(_STEPS_MAX):
            step = broker.backlog.change(queue, "delayed", cursor, _STEP_SIZE, Change(rewrite, makes_ready=True))
            if (cursor := step.cursor) is None:
                break


def unclaimed_unfinished_ids(admin: BrokerAdmin, backend: Backend, ids: Sequence[str]) -> list[str]:
    """Return those of the already cancelled `ids` that no node holds and that have no final result.

    A claimed task is left to its node: it may be running, and if it is only reserved the node revokes it. An unclaimed
    task can no longer start because it is cancelled. A result is written before its claim is released, so the claims
    must be read before the records, and after the cancellation.
    """
    left = admin.find_unclaimed(ids)
    records: Sequence[Record | None] = backend.read(left) if left else ()
    return [
        task_id
        for task_id, record in zip(left, records, strict=True)
        if record is None or record.state not in READY_STATES
    ]


@cache
def warn_of_unstored_revocation() -> None:
    """Tell the caller, once in a process, what a revocation does on a broker without `facts.cancels`."""
    log.warning(
        "Without a state store, a revocation reaches only running workers: a worker that starts later runs the task. "
        "To store revoked ids, set state_backend to a Redis or SQL database URL.",
        extra={"action": "revocation_not_stored"},
    )
