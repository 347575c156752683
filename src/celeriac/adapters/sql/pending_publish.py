"""Publishing to PostgreSQL from an event loop, with psycopg 3.

The statements are those of any publish, and travel in the pipeline of one of the pool's connections. The loop only
writes them and reads a reply that reports success. In any other case, a thread continues the call in `Database`, which
applies the timeout and decides about errors and repeats.
"""

from __future__ import annotations

from collections.abc import Callable

from celeriac._core.model.ports.publishing import PendingPublish, PublishState
from celeriac._core.model.runs.shield import shielded
from celeriac.adapters.sql.database import OpenCall


class SqlPendingPublish(PendingPublish):
    """See `PendingPublish`.

    Args:
        begin: Returns the call that inserts the messages, of which nothing is sent yet, or None if that would block.
        finish: Publishes the messages, by continuing the call if there is one.
        on_stored: Called if the messages are stored without `finish`.
    """

    def __init__(
        self,
        begin: Callable[[], OpenCall | None],
        finish: Callable[[OpenCall | None], None],
        on_stored: Callable[[], None],
    ) -> None:
        self._begin = begin
        self._finish = finish
        self._on_stored = on_stored
        self._call: OpenCall | None = None
        self._is_stored = False

    @shielded
    def advance(self) -> PublishState:
        """See `PendingPublish.advance`."""
        call = self._call = self._call or self._begin()
        if call is None or not call.round_trip.advance():
            return PublishState.NEEDS_THREAD
        if not call.round_trip.is_over:
            return PublishState.WAITING

        self._is_stored = True  # first, because the connection is no longer ours once it is kept
        if not call.pool.keep(call.attempt.conn, call.generation):
            self._is_stored = False
            return PublishState.NEEDS_THREAD  # to return it to the pool
        self._on_stored()
        return PublishState.STORED

    def fileno(self) -> int:
        """See `PendingPublish.fileno`."""
        assert self._call is not None
        return self._call.round_trip.descriptor

    def finish(self) -> None:
        """See `PendingPublish.finish`."""
        if not self._is_stored:
            self._finish(self._call)
