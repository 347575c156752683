"""Cleanup of the failures that a dead letter propagated to the later tasks of its chain."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from celeriac.app.dead_letters import batches
from celeriac.model.errors import DecodeError
from celeriac.model.message import DeadLetter, Message
from celeriac.model.states import FAILURE
from celeriac.wire.protocol2 import decode_head, decode_request
from celeriac.wire.signatures import iter_task_ids

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac


def forget_failures(app: Celeriac, dead_letters: Sequence[DeadLetter]) -> None:
    """Delete the failure results of the tasks chained after these dead letters, making them PENDING again.

    Call this before reviving the dead letters. Until then none of those tasks can have run, so any failure stored for
    them is the propagated one.

    Raises:
        BackendUnavailable: The result backend cannot be reached.
    """
    accept = frozenset(app.conf["accept_content"])
    behind = [
        task_id
        for dead_letter in dead_letters
        if not dead_letter.parked
        for task_id in _chained_ids(dead_letter.message, accept)
    ]
    if not behind:
        return
    if not app.result_consumer.keeps_results():
        return
    backend = app.result_consumer.backend()
    for ids in batches(behind):
        records = backend.read(ids)
        failed = [record.id for record in records if record is not None and record.state == FAILURE]
        if failed:
            backend.forget(failed)


def _chained_ids(message: Message, accept: frozenset[str]) -> Iterator[str]:
    """Yield the ids of the tasks chained after a message. An unreadable one yields none: it will fail again."""
    try:
        if not decode_head(message, accept).linked:
            return
        chain = decode_request(message, accept).chain
    except DecodeError:
        return
    for signature in chain or ():
        for task_id, _ in iter_task_ids(signature):
            if task_id != message.id:
                yield task_id
