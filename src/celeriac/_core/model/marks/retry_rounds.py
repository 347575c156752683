"""How a task that has used up its retries gets them again when an operator retries it (docs/design/operating.md).

An operator requeues a failed message unchanged, because it may be signed. Its count of retries is therefore still at
the limit. So the operator also leaves a grant in the state store. A run that is about to be refused a retry looks for a
grant. If there is one for its message, it begins a new round: its retry is the first again, and has the number of the
round in a header.

The messages of the new round do not match the grant, so it works once without having to be deleted, and it still works
if the run is repeated after a crash. A grant is not signed, and is only compared: none of it gets into a message.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct, field

from celeriac._core.model.calls.call import RequestFields
from celeriac._core.model.message import Message

ROUND_HEADER = "celeriac_round"
"""The header that says how often the count of retries has started again. It is missing until then."""
GRANT_KEEP_S = 7 * 86400.0
"""For how long a requeued task may wait in its queue and still get its retries again."""


class _Grant(Struct, frozen=True):
    """The headers that tell a message from the others with its task id."""

    retries: int | None = 0
    round: int = field(default=0, name=ROUND_HEADER)
    replaced_task_nesting: int | None = 0
    cancel_scope: str | None = None
    """It has the time of the call, if the sender has chosen the id and may use it again."""

    def encode(self) -> bytes:
        return ascii([self.retries, self.round, self.replaced_task_nesting or 0, self.cancel_scope or ""]).encode()


def grant_key(task_id: str) -> str:
    """Return the key of a task's grant in the state store."""
    return f"retry-grant:{task_id}"


def grant_for(message: Message) -> bytes | None:
    """Return the grant for a failed message, or None if its headers show no retries or cannot be read."""
    try:
        grant = msgspec.json.decode(message.headers, type=_Grant)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None
    return grant.encode() if grant.retries else None


def round_of(fields: RequestFields) -> int:
    """Return the number of a message's round, which is 0 for the first."""
    number = fields.headers.get(ROUND_HEADER)
    return number if isinstance(number, int) else 0


def is_granted(fields: RequestFields, stored: bytes | None) -> bool:
    """Return whether the value of its `grant_key` lets a message begin a new round."""
    return (
        stored == _Grant(fields.retries, round_of(fields), fields.replaced_task_nesting, fields.cancel_scope).encode()
    )
