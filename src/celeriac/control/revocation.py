"""Selection of the revoked tasks that can be marked REVOKED at once. The others are left to the node that receives them."""

from __future__ import annotations

from collections.abc import Sequence

from celeriac.model.message import Record
from celeriac.model.ports import Backend, Broker, BrokerAdmin
from celeriac.model.states import READY_STATES

_CLAIMED_MAX = 10_000
"""The maximum number of claimed messages inspected per queue. Beyond it, all results are left to the nodes."""


def can_revoke_waiting(broker: Broker) -> bool:
    """Return whether the broker can both keep a revoked task from starting and show that no node holds it.

    Otherwise the REVOKED result is written only when a node takes the task.
    """
    return broker.facts.cancels and broker.facts.admin_sees_all


def unclaimed_unfinished_ids(broker: BrokerAdmin, backend: Backend, ids: Sequence[str]) -> list[str]:
    """Return those of the already cancelled `ids` that no node holds and that have no final result.

    A claimed task is left to its node: it may be running, and if it is only reserved the node revokes it. An unclaimed
    task can no longer start because it is cancelled. A result is written before its claim is released, so the claims
    must be read before the records.
    """
    wanted = set(ids)
    for depth in broker.depth():
        if not depth.claimed:
            continue
        claimed = broker.peek(depth.queue, _CLAIMED_MAX, "claimed")
        if len(claimed) >= _CLAIMED_MAX:
            return []
        wanted.difference_update(waiting.message.id for waiting in claimed)
    left = [task_id for task_id in ids if task_id in wanted]
    records: Sequence[Record | None] = backend.read(left) if left else ()
    return [
        task_id
        for task_id, record in zip(left, records, strict=True)
        if record is None or record.state not in READY_STATES
    ]
