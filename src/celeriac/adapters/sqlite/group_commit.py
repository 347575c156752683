"""Group commit: threads that publish at the same time share one transaction."""

from __future__ import annotations

import threading
from collections import deque

from celeriac.adapters.base.errors import STORE_ERRORS, StoreUnavailable
from celeriac.adapters.sqlite.connection import SqliteConnection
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
        self._leader_lock = threading.Lock()

    def insert(self, packed_messages: list[PackedMessage]) -> None:
        """Store all of the messages or none. Raises one of `STORE_ERRORS`."""
        if not self._waiting and self._leader_lock.acquire(blocking=False):
            try:
                self._connection.write(insert, self._queues, packed_messages)
            finally:
                self._leader_lock.release()
        else:
            self._insert_grouped(_Batch(packed_messages))

    def _insert_grouped(self, batch: _Batch) -> None:
        """Wait for the current leader, then commit all waiting batches unless it has already committed this one."""
        self._waiting.append(batch)
        timeout_s = self._connection.timeout_s
        if not self._leader_lock.acquire(timeout=timeout_s):
            try:
                self._waiting.remove(batch)
            except ValueError:
                # A leader has taken the batch, and the leader's own wait is bounded too.
                if not self._leader_lock.acquire(timeout=timeout_s):
                    raise StoreUnavailable("the database is too busy; the messages may have been stored") from None
            else:
                raise StoreUnavailable("timed out waiting for other threads to release the database; try again")
        try:
            while not batch.done:  # earlier batches may fill several transactions
                self._commit_group()
        finally:
            self._leader_lock.release()
        if batch.error is not None:
            raise batch.error

    def _commit_group(self) -> None:
        """Commit the batches of the waiting threads, up to `_GROUP_COMMIT_MAX` messages."""
        batches: list[_Batch] = []
        count = 0
        while self._waiting and count < _GROUP_COMMIT_MAX:
            batches.append(self._waiting.popleft())
            count += len(batches[-1].packed_messages)
        error: Exception = StoreUnavailable("publishing was interrupted; try again")
        try:
            if len(batches) > 1:
                try:
                    self._connection.write(
                        insert, self._queues, [packed for batch in batches for packed in batch.packed_messages]
                    )
                except StoreUnavailable as exc:
                    error = exc
                    return
                except STORE_ERRORS:
                    pass  # one message was rejected: retry each batch on its own
                else:
                    for batch in batches:
                        batch.done = True
                    return
            for batch in batches:
                try:
                    self._connection.write(insert, self._queues, batch.packed_messages)
                except STORE_ERRORS as exc:
                    batch.error = exc
                batch.done = True
        finally:
            for batch in batches:
                if not batch.done:
                    batch.error = error
                    batch.done = True

    def after_fork_in_child(self) -> None:
        """Forget the batches and the leader of the parent."""
        self._leader_lock = threading.Lock()
        self._waiting.clear()
