"""The search for due calls that are not at the front of a queue or a lane, at a cost that the backlog does not raise.

No broker has an index by task, so a call behind other calls is found only by reading the queue. Each step of the
search reads up to `STEP_MAX` messages. That is all of a short queue. In a longer one, each step continues where the last
one has ended, and also looks again at the places of the calls that its caller has asked it to `follow`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from celeriac._core.model.ports.backlog import Backlog, ScannedMessage

STEP_MAX = 2000
_STEP_BYTES_MAX = 4_000_000
_PAGE_SIZE = 500
"""Small enough that a page does not delay the workers."""
_FOLLOWED_MAX = 20
_FOLLOWED_PAGE_SIZE = 25
"""How many messages are read at the place of a followed call. If it has started, one of them may be the next oldest."""


class SearchStep(NamedTuple):
    """The due messages that one step has found."""

    views: Sequence[ScannedMessage]
    is_complete: bool
    """Whether the step has read the whole queue."""


class DueSearch:
    """The search through one queue. Not thread-safe; `step` raises the broker's errors."""

    def __init__(self, queue: str) -> None:
        self._queue = queue
        self._cursor: str | None = None
        """Where the next step begins, or None for the front."""
        self._places: dict[str, str | None] = {}
        """By task id, the cursor just before each message of the last step."""
        self._followed: list[str | None] = []
        """The places that the next step reads again."""

    def step(self, backlog: Backlog, due_count: int) -> SearchStep:
        """Read the next messages of a queue that has about `due_count` due ones."""
        start = None if due_count < STEP_MAX else self._cursor
        self._places = {}
        views = list(self._read_on(backlog, start))
        if start is None and self._cursor is None:
            return SearchStep(views, is_complete=True)

        for place in self._followed:
            page = backlog.scan(self._queue, "ready", place, _FOLLOWED_PAGE_SIZE)
            views += self._noting_places(page.messages, place)
        return SearchStep(views, is_complete=False)

    def follow(self, task_ids: Iterable[str]) -> None:
        """Make the next step look for these calls again, if the last one has found them."""
        places = [self._places[task_id] for task_id in task_ids if task_id in self._places]
        self._followed = places[:_FOLLOWED_MAX]
        self._places = {}

    def _read_on(self, backlog: Backlog, start: str | None) -> Iterator[ScannedMessage]:
        """Yield the messages of one step, and leave the cursor after them."""
        cursor = start
        left = STEP_MAX
        left_bytes = _STEP_BYTES_MAX
        while left > 0 and left_bytes > 0:
            page = backlog.scan(self._queue, "ready", cursor, min(left, _PAGE_SIZE))
            yield from self._noting_places(page.messages, cursor)

            left -= max(1, len(page.messages) + page.passed)
            left_bytes -= sum(len(view.message.body) for view in page.messages)
            cursor = page.cursor
            if cursor is None:
                break
        self._cursor = cursor

    def _noting_places(self, views: Sequence[ScannedMessage], cursor: str | None) -> Iterator[ScannedMessage]:
        """Yield the messages of the page that follows `cursor`."""
        for view in views:
            self._places[view.message.id] = cursor
            cursor = view.cursor
            yield view
