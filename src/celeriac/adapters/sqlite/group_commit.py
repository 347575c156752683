"""Group commit: threads that publish at the same time share one transaction.

One thread at a time writes, and is called the *commit leader*. Threads that want to publish meanwhile put their batches
into a list and wait for the leader's lock. The next thread that gets the lock commits the waiting batches together, so
the others usually find that their messages are already stored.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress

from celeriac.adapters.base.errors import STORE_ERRORS, StoreUnavailable
from celeriac.adapters.sqlite.connection import SqliteConnection, new_database_lock
from celeriac.adapters.sqlite.messages import PackedMessage, QueueIds, insert

# Maximum number of messages in a group commit, so that no thread waits for a huge transaction.
_GROUP_COMMIT_MAX = 4096


class _Batch:
    """One caller's messages, waiting for a group commit."""

    __slots__ = ("done", "error", "packed_messages")

    def __init__(self, packed_messages: list[PackedMessage]) -> None:
        self.packed_messages = packed_messages
        self.done = False
        self.error: Exception | None = None


class GroupCommit:
    """Inserts the messages of all threads. The thread that holds the leader lock commits for those that wait."""

    def __init__(self, connection: SqliteConnection, queues: QueueIds) -> None:
        self._connection = connection
        self._queues = queues
        self._waiting: deque[_Batch] = deque()
        self._leader_lock = new_database_lock()

    def insert(self, packed_messages: list[PackedMessage]) -> None:
        """Store all of the messages or none. Raises one of `STORE_ERRORS`."""
        if self._waiting or self._leader_lock.owner:
            self._insert_grouped(_Batch(packed_messages))
        else:
            self._leader_lock.run(self._connection.timeout_s, self._write, packed_messages)

    def _insert_grouped(self, batch: _Batch) -> None:
        """Wait for the current leader, then commit all waiting batches unless it has already committed this one."""
        self._waiting.append(batch)
        if not self._lead_until_done(batch):
            # The wait for the lock has timed out. If the batch is still in the list, it is certain that it was not
            # stored.
            try:
                self._waiting.remove(batch)
            except ValueError:
                self._lead_until_done(batch)  # a leader has taken the batch, and its own wait is bounded too
            else:
                raise StoreUnavailable("timed out waiting for other threads to release the database; try again")
        if not batch.done:
            raise StoreUnavailable("the thread that took the messages is stuck or was interrupted; they may be stored")
        if batch.error is not None:
            raise batch.error

    def _lead_until_done(self, batch: _Batch) -> bool:
        """Become the leader and commit until `batch` waits no more. Return False if the lock stays busy."""

        def lead() -> None:
            while self._waiting and not batch.done:  # earlier batches may fill several transactions
                self._commit(self._take_group())

        try:
            self._leader_lock.run(self._connection.timeout_s, lead)
        except StoreUnavailable:
            return False
        return True

    def _take_group(self) -> list[_Batch]:
        """Remove the first waiting batches, up to `_GROUP_COMMIT_MAX` messages."""
        batches: list[_Batch] = []
        count = 0
        with suppress(IndexError):  # none is left
            while count < _GROUP_COMMIT_MAX:
                batches.append(self._waiting.popleft())
                count += len(batches[-1].packed_messages)
        return batches

    def _commit(self, batches: list[_Batch]) -> None:
        """Store the batches in one transaction, and record the outcome in each."""
        error: Exception | None = None
        try:
            self._write([packed for batch in batches for packed in batch.packed_messages])
        except STORE_ERRORS as exc:
            error = exc
        # A rejection may concern a single batch. Each is then committed alone, so that only its own caller gets the
        # error.
        is_one_rejected = len(batches) > 1 and error is not None and not isinstance(error, StoreUnavailable)
        for batch in batches:
            if is_one_rejected:
                self._commit([batch])
            else:
                batch.error = error
                batch.done = True

    def _write(self, packed_messages: list[PackedMessage]) -> None:
        self._connection.write(insert, self._queues, packed_messages)

    def after_fork_in_child(self) -> None:
        """Forget the batches and the leader of the parent."""
        self._leader_lock = new_database_lock()
        self._waiting.clear()
