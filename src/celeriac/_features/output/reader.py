"""Reading the output stream of a task.

A reader polls the task's state and the next pages, and derives the events from those (`rules.py`). A read that fails
changes nothing, so a wait goes on polling during an outage, and then continues with the page that it has not seen yet.
Like `AsyncResult.get`, it gives up on an outage that does not end.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

from celeriac._client.results import ResultConsumer
from celeriac._core.model import states
from celeriac._core.model.calls.hidden import ENCRYPTED_TEXT
from celeriac._core.model.errors import BackendUnavailable, BrokerUnavailable, DecodeError
from celeriac._core.model.runs.streams import StreamEvent
from celeriac._core.wire.serialization.serializers import load_body
from celeriac._features.output.pages import Pages
from celeriac._features.output.rules import EventBuilder, Page
from celeriac.result.in_tasks import waiting

_OUTAGE_S_MAX = 60.0
"""How long a wait goes on while its reads fail. This is the longest that `AsyncResult.get` waits on any store."""


class _Polls:
    """The reads of one wait, of which some may fail because a store is unavailable."""

    def __init__(self, fetch: Callable[[], bool]) -> None:
        self._fetch = fetch
        self._error: Exception | None = None
        self._gives_up_at = math.inf

    def is_over(self) -> bool:
        """Read once, and return whether the wait is over.

        It is over if the read has found events or the end of the task, or if all reads have failed for
        `_OUTAGE_S_MAX`. The caller then has to call `raise_last_error`.
        """
        try:
            has_news = self._fetch()
        except (BackendUnavailable, BrokerUnavailable) as exc:  # opening the state store may ask the broker
            now = time.monotonic()
            self._error = exc
            self._gives_up_at = min(self._gives_up_at, now + _OUTAGE_S_MAX)
            return now >= self._gives_up_at
        self._error = None
        self._gives_up_at = math.inf
        return has_news

    def raise_last_error(self) -> None:
        """Raise the error of the last read, if that has failed."""
        if self._error is not None:
            raise self._error


class StreamReader:
    """Follows one stream. Its methods raise the errors of the result store and the state store. Not thread-safe.

    Args:
        pages: The stream.
        results: The consumer through which it waits.
        read_state: Returns the task's current state.
        accept: The formats that may be decoded.
        after: The offset of the last event to leave out.
        decrypts: If false, a placeholder stands for each encrypted value.

    Attributes:
        state: The state of the task at the last read.

    Raises:
        ValueError: `after` is not an offset.
    """

    def __init__(
        self,
        pages: Pages,
        results: ResultConsumer,
        read_state: Callable[[], str],
        *,
        accept: Collection[str],
        after: int,
        decrypts: bool = True,
    ) -> None:
        if type(after) is not int or after < 0:
            raise ValueError(f"after: expected the offset of an event, or 0 for the whole stream, not {after!r}")
        self.state: str = states.PENDING
        self._pages = pages
        self._results = results
        self._read_state = read_state
        self._accept = accept
        self._after = after
        self._decrypts = decrypts
        self._builder = EventBuilder(self._decode)
        self._events: list[StreamEvent] = []
        """The events that have been read from the store, and not yet returned."""

    @property
    def is_finished(self) -> bool:
        """Whether the task has ended, and all events have been returned."""
        return self.state in states.READY_STATES and not self._events

    def read(self) -> list[StreamEvent]:
        """Return the events since the last call, without waiting."""
        self._fetch()
        return self._take()

    def wait(self, timeout_s: float = math.inf) -> list[StreamEvent]:
        """Wait for events and return them. Return none after `timeout_s`, or at the end of the stream.

        Raises:
            BackendUnavailable: A store has been unavailable for a minute, or still is after `timeout_s`.
        """
        polls = _Polls(self._fetch)
        if not polls.is_over():
            with waiting():
                self._results.poll(polls.is_over, timeout_s)
        polls.raise_last_error()
        return self._take()

    async def await_events(self, timeout_s: float = math.inf) -> list[StreamEvent]:
        """Like `wait`, without blocking the event loop."""
        polls = _Polls(self._fetch)
        with waiting():
            await self._results.apoll(polls.is_over, timeout_s)
        polls.raise_last_error()
        return self._take()

    def _fetch(self) -> bool:
        """Add the new events to `_events`, and return whether there are any to return or the task has ended."""
        if self.state in states.READY_STATES:
            return True
        # The state is read first. A final state is stored after the last page, so the pages are then complete.
        state = self._read_state()
        for page in self._pages.read():
            self._events += [event for event in self._builder.events_of(page) if event.offset > self._after]
        self.state = state
        if state not in states.READY_STATES:
            return bool(self._events)
        self._events += self._builder.final_events()
        return True

    def _take(self) -> list[StreamEvent]:
        events = self._events
        self._events = []
        return events

    def _decode(self, data: bytes, page: Page) -> Any:
        if page.is_encrypted and not self._decrypts:
            return ENCRYPTED_TEXT
        values = load_body(data, page.content_type, accept=self._accept)
        # The writer wraps each value in a list, because a custom serializer may accept only containers.
        if not isinstance(values, Sequence) or len(values) != 1:
            raise DecodeError("the emitted value is malformed")
        return values[0]
