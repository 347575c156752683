"""Revoked tasks that wait in the broker: which can be marked REVOKED at once, and which must not wait until they are due."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cache
from typing import Literal

from msgspec.structs import replace

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.ids import created_at, is_derived
from celeriac._core.model.marks.cancel_scope import revocable_ids, scope_of
from celeriac._core.model.message import Message, Record
from celeriac._core.model.ports import Backend, Broker, BrokerAdmin
from celeriac._core.model.ports.backlog import SEEK_RANGE, Change, ScannedMessage
from celeriac._core.model.states import READY_STATES
from celeriac._core.wire.protocol2 import decode_head

log = logging.getLogger("celeriac.operations")

REVOKED_MAX = 50_000
"""How many revoked ids a node remembers and exchanges with others. A Celery worker has the same limit."""


def can_revoke_waiting(broker: Broker) -> bool:
    """Return whether the broker can both keep a revoked task from starting and show that no node holds it.

    Otherwise the REVOKED result is written only when a node takes the task.
    """
    finds_delayed = broker.admin is not None and broker.admin.finds_delayed
    return broker.facts.cancels and (broker.facts.admin_sees_all or finds_delayed)


def make_revoked_due(broker: Broker, ids: Sequence[str]) -> None:
    """Make those delayed messages of the already cancelled `ids` due for which a workflow or an ordered lane waits.

    A node then ends them like any revoked call, with its signals, its chord and its durable caller.
    """
    backlog = broker.backlog
    if backlog is None or not ids:
        return
    wanted = set(ids) if backlog.queues_held_up_by(ids) else set(filter(_may_be_step, ids))
    make_due(broker, wanted, _holds_up_others)


def make_due(broker: Broker, wanted: set[str], is_urgent: Callable[[Message], bool]) -> None:
    """Make those delayed messages of the `wanted` calls due that are urgent, if the broker can find them."""
    backlog = broker.backlog
    if backlog is None or not wanted:
        return

    def rewrite(view: ScannedMessage) -> Message | Literal["keep"]:
        message = view.message
        is_revoked = not wanted.isdisjoint(revocable_ids(message))
        return replace(message, eta_at=time.time()) if is_revoked and is_urgent(message) else "keep"

    for queue, cursor in backlog.seek_delayed(sorted(wanted)):
        backlog.change(queue, "delayed", cursor, SEEK_RANGE, Change(rewrite, makes_ready=True))


def _may_be_step(task_id: str) -> bool:
    """Return False for the id that a single call gets, whose revocation is frequent and needs no search."""
    return is_derived(task_id) or created_at(task_id) is None


def _holds_up_others(message: Message) -> bool:
    try:
        return message.ordered or bool(scope_of(message).owners) or decode_head(message).linked
    except CeleriacError:  # a node may be able to read it
        return True


def unclaimed_unfinished_ids(
    admin: BrokerAdmin, backend: Backend, ids: Sequence[str], find_busy: Callable[[Sequence[str]], Collection[str]]
) -> list[str]:
    """Return those of the already cancelled `ids` for which no work is under way, and that have no final result.

    A call is left to the workers while one of them holds a message in its name. That may be running, and may still
    succeed or fail, which must not change a final state. An unclaimed message can no longer start because it is
    cancelled. A result is written before its claim is released, so the claims must be read before the records, and
    after the cancellation.

    Args:
        admin: The broker's admin.
        backend: The result store.
        ids: The revoked ids.
        find_busy: Given some ids, returns at least those for which work goes on without a claim.
    """
    left = admin.find_unclaimed(ids)
    busy_ids = find_busy(left) if left else ()
    left = [task_id for task_id in left if task_id not in busy_ids]

    records: Sequence[Record | None] = backend.read(left) if left else ()
    return [
        task_id
        for task_id, record in zip(left, records, strict=True)
        if record is None or record.state not in READY_STATES
    ]


def ids_working_for(owner: str | None, messages: Iterable[Message]) -> set[str]:
    """Return the `revocable_ids` of those messages that run in the name of a call, or of all if `owner` is None."""
    if owner is not None:
        messages = [message for message in messages if owner in scope_of(message).owners]
    return set(revocable_ids(*messages))


@cache
def warn_of_unstored_revocation() -> None:
    """Tell the caller, once in a process, what a revocation does on a broker without `facts.cancels`."""
    log.warning(
        "Without a state store, a revocation reaches only running workers: a worker that starts later runs the task. "
        "To store revoked ids, set state_backend to a Redis or SQL database URL.",
        extra={"action": "revocation_not_stored"},
    )
