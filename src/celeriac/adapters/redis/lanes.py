"""Lanes on Redis: their names in envelopes, and reading them. ``lanes.lua`` describes their storage."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from celeriac.adapters.redis.client.errors import check_replies
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.transport import Command
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.model.errors import BrokerRejected
from celeriac.model.message import Message, MessageState, PeekedMessage
from celeriac.model.ports.lanes import Lane, Lanes
from celeriac.runtime.batches import batched
from celeriac.wire.envelope import decode_envelope, lane_name, lane_text, priority_step, with_lane_entry

_CHUNK = 500
_STATES: dict[bytes, MessageState] = {
    b"ready": "ready",
    b"claimed": "claimed",
    b"delayed": "delayed",
    b"parked": "delayed",
}

Stored = tuple[bytes, bytes]
"""The entry and the envelope of a ready message."""


def with_lane(envelope: bytes, message: Message, steps: Sequence[int]) -> bytes:
    """Return the envelope of a message that has a lane with its entry. Raises `BrokerRejected`."""
    kind, step = (b"o", steps[0]) if message.ordered else (b"f", priority_step(message.priority, steps))
    return with_lane_entry(envelope, b"%b %b%d %016x" % (lane_text(message.lane), kind, step, 0))


def stored_names(names: Iterable[str]) -> list[str]:
    """Return the names of lanes as they stand in entries."""
    found: list[str] = []
    for name in names:
        with suppress(BrokerRejected):  # no lane has such a name
            found.append(lane_text(name).decode())
    return found


class RedisLanes(Lanes):
    """The lanes of one store. Thread-safe."""

    def __init__(self, shared: SharedRedisConnection, keys: RedisKeys) -> None:
        self._shared = shared
        self._keys = keys
        self.skipped = frozenset[str]()
        """The lanes that this broker's steps leave out."""

    def skip_lanes(self, names: frozenset[str]) -> None:
        """Leave these lanes out of later claims. The next step tells the server."""
        self.skipped = names

    def largest_lanes(self, queue: str, limit: int) -> list[Lane]:
        """Return up to `limit` lanes, the longest first."""
        return sorted(self._describe(queue, limit, only=""), key=lambda lane: -lane.waiting)

    def lane(self, queue: str, name: str) -> Lane | None:
        """Return one lane, or None if it is empty."""
        stored = stored_names([name]) if name else []
        found = self._describe(queue, 1, only=stored[0]) if stored else []
        return found[0] if found else None

    def _describe(self, queue: str, limit: int, only: str) -> list[Lane]:
        keys = [self._keys.own_prefix, self._keys.unacked]
        return [_lane(queue, *row) for row in self._shared.eval(script("describe_lanes"), keys, [queue, limit, only])]

    def read(self, queue: str, after: bytes, limit: int) -> tuple[list[Stored], bytes | None]:
        """Return the ready messages among the next `limit` entries, and the last of those or None at the end."""
        entries = self._shared.call(
            "ZRANGEBYLEX", self._keys.lanes(queue).entries, b"(" + after, "+", "LIMIT", 0, limit
        )
        return self._fetch(queue, entries), entries[-1] if entries and len(entries) == limit else None

    def in_turn(self, queue: str, step: int, limit: int) -> list[Stored]:
        """Return the first message of each of the next `limit` lanes of a priority step."""
        turns = self._shared.call("ZRANGE", self._keys.turns(queue)[self._keys.steps.index(step)], 0, limit)
        index = self._keys.lanes(queue).entries
        starts = [b"%b%d" % (turn, step) for turn in turns if turn][:limit]
        return self._found(queue, [("ZRANGEBYLEX", index, b"[" + at, b"(%b!" % at, "LIMIT", 0, 1) for at in starts])

    def at_ranks(self, queue: str, ranks: Iterable[int]) -> list[Stored]:
        """Return the ready messages among the entries at these ranks."""
        return self._found(queue, [("ZRANGE", self._keys.lanes(queue).entries, rank, rank) for rank in ranks])

    def _found(self, queue: str, reads: Sequence[Command]) -> list[Stored]:
        replies = [reply for some in batched(reads, _CHUNK) for reply in check_replies(self._shared.run(some))]
        return self._fetch(queue, [entry for reply in replies for entry in reply])

    def _fetch(self, queue: str, entries: Sequence[bytes]) -> list[Stored]:
        ready = self._keys.lanes(queue).ready
        raws = [raw for some in batched(entries, _CHUNK) for raw in self._shared.call("HMGET", ready, *some)]
        return [(entry, raw) for entry, raw in zip(entries, raws, strict=True) if raw is not None]


def _lane(queue: str, name: bytes, count: int, *first: Any) -> Lane:
    if not first:  # the janitor has yet to free the lane
        return Lane(lane_name(name), count - 1, None)
    state, raw, due_at = first
    envelope = decode_envelope(raw, queue)
    is_claimed = state == b"claimed"
    is_parked = state == b"parked"
    view = PeekedMessage(
        message=envelope.message,
        state=_STATES[state],
        due_at=float(due_at) if due_at else None,
        attempt=envelope.attempts + is_claimed,
        crashes=envelope.crashes,
    )
    waiting = count - 1 if is_claimed or is_parked else count
    return Lane(lane_name(name), waiting, view, is_parked=is_parked)
