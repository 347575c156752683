"""Showing waiting work to autoscalers that read only the length of a queue's first list.

Delayed messages, lanes and lower priorities are in other keys. While one of them has work, a worker that leaves puts a
placeholder into the empty list. The next claim drops it, and counts and listings leave it out. Moving a real message there
would change its priority and its position, and offer an ordered or limited task to Celery's workers.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from itertools import chain, count

from celeriac._core.limits.lanes import LIMIT
from celeriac._core.model.marks.bundles import BUNDLE_LANE
from celeriac._core.model.message import Message, PeekedMessage
from celeriac._core.model.ports.broker import WorkTest
from celeriac._core.wire.envelope import decode_envelope
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.adapters.redis.lanes import RedisLanes

_PLACEHOLDER_START = b'{"celeriac_placeholder": '
_PAGE = 100
_LANES_MAX = 1000
_SEARCH_S = 2.0
"""A search that is cut short by this or by `_LANES_MAX` assumes that there is work."""


def is_placeholder(envelope: bytes) -> bool:
    """Return whether an element of a list is that of ``placeholder.lua``."""
    return envelope.startswith(_PLACEHOLDER_START)


class WorkSearch:
    """One search for work outside the lists. `timeout_s` bounds the first request for each queue."""

    def __init__(self, shared: SharedRedisConnection, keys: RedisKeys, has_work: WorkTest, timeout_s: float) -> None:
        self._shared = shared
        self._keys = keys
        self._lanes = RedisLanes(shared, keys)
        self._has_work = has_work
        self._timeout_s = timeout_s
        self._deadline = time.monotonic() + _SEARCH_S

    def advertise(self, queue: str) -> None:
        """Add the placeholder to a queue if it needs one. Raises the errors of the store."""
        keys = self._keys
        first_list, *lower_lists = keys.lists_of(queue)
        reads = [
            ("SISMEMBER", keys.paused, queue),
            ("EXISTS", keys.due(queue), keys.lanes(queue).ready, keys.high(queue)),
            *(("EXISTS", key) for key in lower_lists),
        ]
        is_paused, has_stored, *has_lower = self._shared.call_many(reads, self._timeout_s)
        if is_paused:
            return

        if has_stored:
            self._unlist_paused(queue)
        if any(has_lower) or (has_stored and self._finds_work(queue)):
            self._shared.eval(script("add_placeholder"), [keys.own_prefix, first_list], [queue])

    def _unlist_paused(self, queue: str) -> None:
        """Move messages that wait for a limit from the list back to their lanes, if their tasks are paused.

        ``list_limited.lua`` has put them into the list to show them to autoscalers, but paused tasks need no worker.
        Despite its name, ``collect_high.lua`` returns such messages to their lanes too.
        """
        views = [_ready_view(raw, queue) for raw in self._lanes.listed(queue, _LANES_MAX)]
        if views and not self._has_work(views):
            self._shared.eval(script("collect_high"), [self._keys.own_prefix], [queue])

    def _finds_work(self, queue: str) -> bool:
        # The lanes are last, because another worker may move a due message there meanwhile.
        for views in self._delayed_pages(queue):
            if time.monotonic() > self._deadline or (views and self._has_work(views)):
                return True
        # Only the first message of each lane, its head, is read. If a head does not decide for its whole lane, the
        # messages behind it may need a worker, so the search assumes that they do.
        turns = chain.from_iterable(self._lanes.in_turn(queue, level, _LANES_MAX) for level in self._keys.lane_levels)
        heads = [_ready_view(raw, queue) for _, raw in turns]
        if len(heads) >= _LANES_MAX or not all(_stands_for_lane(head.message) for head in heads):
            return True
        return bool(heads) and self._has_work(heads)

    def _delayed_pages(self, queue: str) -> Iterator[Sequence[PeekedMessage]]:
        """Yield the delayed messages that are neither cancelled nor held up in their lanes."""
        paused_lanes = self._lanes.paused_lanes(queue)
        for first in count(0, _PAGE):
            members = self._shared.call("ZRANGE", self._keys.due(queue), first, first + _PAGE - 1)
            if not members:
                return

            # A member is "<16 hex digits> <level> <envelope>".
            messages = [decode_envelope(member.split(b" ", 2)[-1], queue).message for member in members]
            reads = [("ZSCORE", self._keys.cancelled, message.id.encode(errors="replace")) for message in messages]
            cancellations = self._shared.call_many(reads)

            yield [
                PeekedMessage(message, "delayed")
                for message, cancellation in zip(messages, cancellations, strict=True)
                if message.lane not in paused_lanes and self._awaits_worker(message, cancellation is not None)
            ]

    def _awaits_worker(self, message: Message, is_cancelled: bool) -> bool:
        if not message.ordered:
            return not is_cancelled
        # The first of an ordered lane holds up the others until a worker takes it, even if it is cancelled.
        lane = self._lanes.lane(message.queue, message.lane)
        return lane is None or lane.first is None or lane.first.message.id == message.id


def _ready_view(envelope: bytes, queue: str) -> PeekedMessage:
    return PeekedMessage(decode_envelope(envelope, queue).message, "ready")


def _stands_for_lane(head: Message) -> bool:
    """Return whether nothing in a lane can run if its first message needs no worker."""
    return head.ordered or head.lane.startswith((LIMIT, BUNDLE_LANE))
