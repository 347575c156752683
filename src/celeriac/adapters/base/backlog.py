"""What the implementations of `Backlog` share."""

from __future__ import annotations

import random
import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Annotated, NamedTuple, TypeVar

import msgspec
from msgspec.structs import asdict

from celeriac._core.model.errors import InvalidArgument
from celeriac._core.model.ids import created_at
from celeriac._core.model.marks.internal_tasks import INTERNAL_TASKS, served_by
from celeriac._core.model.message import CountLimits, Depth, Message
from celeriac._core.model.ports.backlog import ScannedMessage, ScanPage

T = TypeVar("T")

Index = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
"""A whole number in a cursor."""


Position = tuple[int, float, int]
"""The cursor of a store with ordered keys: a part of the store, a due time or a rank in it, and a key."""


class _CheckedPosition(NamedTuple):
    part: Annotated[int, msgspec.Meta(ge=-1, le=1)]
    due_at_or_rank: float
    key: Index


REQUEST_BYTES_MAX = 2_000_000
"""A request that reads many messages ends with the one that reaches this many bytes."""
LOOK_BYTES_MAX = 4_000_000
"""`Backlog.next_tasks` stops reading a part of a queue after this many bytes, in a store that has to read whole messages."""
_QUEUES_READ_FULLY = 4


def id_order(task_id: str) -> tuple[float, str]:
    """Return the key by which ids sort in the order of their creation. A search for an id bisects by it."""
    return created_at(task_id) or 0.0, task_id


def encode_cursor(*numbers: float) -> str:
    """Return the cursor that consists of these numbers."""
    return ",".join(map(repr, numbers))


def decode_cursor(cursor: str, kind: type[T]) -> T:
    """Return the numbers of a cursor as a tuple of the type `kind`. Raises InvalidArgument."""
    try:
        return msgspec.json.decode(f"[{cursor[:200]}]", type=kind)
    except (msgspec.DecodeError, UnicodeError):
        raise InvalidArgument("cursor", f"expected the cursor of an earlier page, not {cursor[:50]!r}") from None


def decode_position(cursor: str) -> Position:
    """Return the position in a cursor. Raises InvalidArgument."""
    return decode_cursor(cursor, _CheckedPosition)


class PagePart(NamedTuple):
    """What one request has done of a page."""

    page: ScanPage
    left: int
    """How many messages it has left unexamined because it reached `REQUEST_BYTES_MAX`."""


def change_in_parts(change_part: Callable[[str | None, int], PagePart], cursor: str | None, limit: int) -> ScanPage:
    """Call `change_part` with a cursor and a limit until `limit` messages have been examined, or the queue ends."""
    changed: list[ScannedMessage] = []
    while True:
        page, limit = change_part(cursor, limit)
        changed += page.messages
        cursor = page.cursor
        if cursor is None or limit <= 0:
            return ScanPage(changed, cursor)


def make_depth(queue: str, counts: Counter[str], limits: CountLimits | None) -> Depth:
    """Return a `Depth` from the counts of ``paused``, ``failed`` and the fields of `CountLimits`."""
    return Depth(
        queue,
        ready=counts["ready"] + counts["in_lanes"],
        delayed=counts["delayed"],
        claimed=counts["claimed"],
        dead=counts["dead"],
        parked=counts["parked"],
        paused=bool(counts["paused"]),
        failed=counts["failed"],
        is_lower_bound=limits is not None and any(0 < limit <= counts[key] for key, limit in asdict(limits).items()),
    )


def spread(total: int, count: int) -> list[int]:
    """Return one index from each of `count` equal parts of ``range(total)``, in ascending order.

    Equal distances would follow a pattern in the queue, such as two senders that take turns. The seed is fixed, so that
    the counts of a queue that does not change stay the same.
    """
    count = min(count, total)
    choose = random.Random(0).randrange
    return [choose(part * total // count, (part + 1) * total // count) for part in range(count)]


def text_in_all(ids: Sequence[str]) -> bytes:
    """Return text that the stored message of each of these tasks contains: their common start, as far as JSON keeps it."""
    text = re.split(r"[^A-Za-z0-9_:.-]", min(ids), maxsplit=1)[0]
    last = max(ids)
    while not last.startswith(text):
        text = text[:-1]
    return text.encode()


def limit_per_queue(limit: int, queue_count: int) -> int:
    """Return how far `Backlog.next_tasks` reads in each of the queues that have messages, so that its cost is bounded."""
    return max(1, min(limit, limit * _QUEUES_READ_FULLY // queue_count))


def task_names(message: Message) -> set[str]:
    """Return the names that a message adds to `Backlog.next_tasks`."""
    served = served_by(message) if message.task in INTERNAL_TASKS else None
    return {message.task} if served is None else {message.task, served.name}
