"""Searching the broker for the messages of a call, to tell one that waits in a backlog from one that is lost."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from enum import Enum, auto

from celeriac._client.protocols import AppLike
from celeriac._core.model.message import CountLimits, Message, PeekedMessage
from celeriac._core.model.ports import BrokerAdmin
from celeriac._core.model.ports.backlog import Backlog

SEARCHED_MAX = 10_000
"""The number of messages after which a search gives up. A sender or a scheduler may be waiting for it."""
_PAGE_SIZE = 500
_PASSES = 2
"""One pass can miss a message that a worker returns to its queue meanwhile."""


class SearchResult(Enum):
    """What a search of the broker has shown."""

    FOUND = auto()
    ABSENT = auto()
    UNKNOWN = auto()
    """The broker cannot show all its messages, or has more than `SEARCHED_MAX`."""


def search_broker(app: AppLike, is_wanted: Callable[[Message], bool], likely_queues: Container[str]) -> SearchResult:
    """Search for a wanted message that is waiting, claimed or parked.

    Raises:
        BrokerUnavailable: The broker cannot be reached.
    """
    broker = app._celeriac.producer.broker()
    if broker.admin is None or broker.backlog is None or not broker.facts.admin_sees_all:
        return SearchResult.UNKNOWN

    for _ in range(_PASSES):
        read_count = 0
        for views in _pages(broker.admin, broker.backlog, likely_queues):
            wanted = [view for view in views if is_wanted(view.message)]
            if wanted and app._celeriac.without_spent_timers(wanted):
                return SearchResult.FOUND
            read_count += len(views)
            if read_count >= SEARCHED_MAX:
                return SearchResult.UNKNOWN
    return SearchResult.ABSENT


def _pages(admin: BrokerAdmin, backlog: Backlog, likely_queues: Container[str]) -> Iterator[Sequence[PeekedMessage]]:
    """Yield the messages of all queues, since an operator may have moved some."""
    depths = admin.depth_up_to((), CountLimits.each(1))
    for depth in sorted(depths, key=lambda depth: depth.queue not in likely_queues):
        page = backlog.scan(depth.queue, None, None, _PAGE_SIZE)
        yield page.messages
        while page.cursor is not None:
            page = backlog.scan(depth.queue, None, page.cursor, _PAGE_SIZE)
            yield page.messages

        yield admin.peek(depth.queue, SEARCHED_MAX, "claimed")

        if depth.parked:
            letters = admin.dead(depth.queue, SEARCHED_MAX)
            yield [PeekedMessage(letter.message, "delayed") for letter in letters if letter.parked]


def has_ready_messages(app: AppLike, queues: Sequence[str]) -> bool:
    """Return whether one of these queues is known to have a backlog. Raises BrokerUnavailable."""
    admin = app._celeriac.producer.broker().admin
    if admin is None or not queues:
        return False
    return any(depth.ready for depth in admin.depth_up_to(queues, CountLimits(ready=1, in_lanes=1)))
