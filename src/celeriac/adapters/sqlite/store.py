"""The SQLite store, shared by all brokers and backends of a process that use the same file.

The store owns two connections: the main one, and one for lease renewals, so that a renewal never waits for another
transaction of this process. Threads that publish concurrently share one transaction (group commit). A registry keeps
one store per file and handles forks.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.options import DEFAULT_CONNECT_TIMEOUT_S
from celeriac.adapters.sqlite import messages as messages_sql
from celeriac.adapters.sqlite.claims import ClaimedRows, claim, decode_deliveries, has_claimable, next_due_at
from celeriac.adapters.sqlite.connection import SqliteConnection, check_location, database_path
from celeriac.adapters.sqlite.driver import Connection
from celeriac.adapters.sqlite.leases import SqliteLeaseOwner
from celeriac.adapters.sqlite.listener import DatagramSender, SqliteResultListener
from celeriac.adapters.sqlite.messages import (
    PackedMessage,
    QueueIds,
    StaleReceipt,
    insert,
    pack,
)
from celeriac.adapters.sqlite.results import read_records, write_records
from celeriac.adapters.sqlite.settle import SettleTransaction
from celeriac.adapters.sqlite.wakeup import (
    SqliteWakeups,
    clean_runtime_dir,
    queue_fifo_name,
    runtime_dir,
    wait_for_wakeup,
)
from celeriac.model.ids import random_id
from celeriac.model.message import Claim, Delivery, Message, Receipt, Record, Settlement, SettleResult
from celeriac.system.fork import around_fork

# Maximum number of messages in a group commit, so that no thread waits for a huge transaction.
_GROUP_COMMIT_MAX = 4096
# How often a blocked `take` polls without a wakeup. Writers that run as another user cannot notify this process.
POLL_INTERVAL_S = 0.05
_DURABILITIES = ("process", "power")


class _Batch:
    """One caller's messages, waiting for a group commit."""

    __slots__ = ("done", "error", "packed_messages")

    def __init__(self, packed_messages: list[PackedMessage]) -> None:
        self.packed_messages = packed_messages
        self.done = False
        self.error: Exception | None = None


class SqliteStore:
    """Queues, results and topics in one file. `get_sqlite_store` creates one per path and process."""

    def __init__(self, path: str, timeout_s: float, durable: bool) -> None:
        self.path = path
        self.oid = random_id()
        """Identifies this store to other processes. A forked child gets a new id."""
        self.main = SqliteConnection(path, timeout_s, durable)
        self.renewal = SqliteConnection(path, timeout_s, durable)
        self.folder = runtime_dir(path)
        self.wakeups = SqliteWakeups(self.folder, path)
        self.result_sender = DatagramSender(self.folder)
        self.result_listener = SqliteResultListener(self.folder, self.read_records)
        self.queues = QueueIds(self.main)
        self.owners: weakref.WeakSet[SqliteLeaseOwner] = weakref.WeakSet()
        self._waiting: deque[_Batch] = deque()
        self._leader_lock = threading.Lock()
        self._users: set[int] = set()
        self._rotation = 0

    # ---------------------------------------------------------------- lifecycle

    def open(self, user: int) -> None:
        """Check the file's location, connect, and create or migrate the schema. Raises one of `STORE_ERRORS`."""
        check_location(self.path)
        runtime_dir(self.path)  # the last process to close may have removed it
        self.main.allow_reopen()
        self.renewal.allow_reopen()
        self.main.read(lambda conn: conn.execute("select 1").fetchone())
        self._users.add(user)

    def close(self, user: int) -> None:
        """Unregister `user` and release all resources if it was the last one. Idempotent."""
        self._users.discard(user)
        if not self._users:
            self.release()

    def release(self) -> None:
        """Close the connections, FIFOs and sockets until the store is opened again."""
        self.renewal.close(permanently=True)
        self.main.close(permanently=True)
        self.wakeups.close()
        self.result_sender.close()
        self.result_listener.close()
        if self.folder is not None:
            clean_runtime_dir(self.folder)

    def tighten_options(self, timeout_s: float, durable: bool) -> None:
        """Merge in another user's options, keeping the shorter timeout and the stronger durability."""
        for connection in (self.main, self.renewal):
            connection.timeout_s = min(connection.timeout_s, timeout_s)
            if durable and not connection.durable:
                connection.durable = True
                connection.close()  # it reconnects in durable mode

    def after_fork_in_child(self, oid: str) -> None:
        """Take a new identity in a forked child and drop all state shared with the parent."""
        self.oid = oid
        self.main.after_fork_in_child()
        self.renewal.after_fork_in_child()
        self.wakeups.after_fork_in_child()
        self.result_sender.after_fork_in_child()
        self.result_listener.after_fork_in_child()
        self._leader_lock = threading.Lock()
        self._waiting.clear()
        for owner in list(self.owners):
            owner.after_fork_in_child(oid)

    # ---------------------------------------------------------------- publish

    def publish(self, messages: Iterable[Message]) -> None:
        """Store all of `messages` or none. Threads that publish concurrently share a transaction."""
        packed_messages = pack(messages)
        if not packed_messages:
            return
        if not self._waiting and self._leader_lock.acquire(blocking=False):
            try:
                self.main.write(insert, self.queues, packed_messages)
            finally:
                self._leader_lock.release()
        else:
            self._publish_grouped(_Batch(packed_messages))
        for queue in {packed.queue for packed in packed_messages}:
            self.wakeups.notify(queue_fifo_name(queue))

    def _publish_grouped(self, batch: _Batch) -> None:
        """Wait for the current leader, then commit all waiting batches unless it has already committed this one."""
        self._waiting.append(batch)
        timeout_s = self.main.timeout_s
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
                    self.main.write(
                        insert, self.queues, [packed for batch in batches for packed in batch.packed_messages]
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
                    self.main.write(insert, self.queues, batch.packed_messages)
                except STORE_ERRORS as exc:
                    batch.error = exc
                batch.done = True
        finally:
            for batch in batches:
                if not batch.done:
                    batch.error, batch.done = error, True

    # ---------------------------------------------------------------- take and settle

    def take(self, owner: SqliteLeaseOwner, request: Claim, *, check_first: bool) -> Sequence[Delivery]:
        """Claim available messages without waiting.

        With `check_first`, a read comes first. That avoids the writer lock when the queues are empty and costs one
        extra statement when they are not.
        """
        if (
            not request.queues
            or request.limit <= 0
            or (check_first and not self.main.read(has_claimable, request.queues, owner.turns))
        ):
            return ()
        self._rotation += 1
        return self._decode_claimed(owner, self.main.write(claim, owner, request, self._rotation))

    def take_waiting(
        self, owner: SqliteLeaseOwner, request: Claim, wait_s: float, on_idle: Callable[[], int]
    ) -> Sequence[Delivery]:
        """Claim messages, waiting up to `wait_s` for the first one.

        `on_idle` is called while the queues are empty. It may requeue messages, and returns how many.
        """
        try:
            return self._take_waiting(owner, request, time.monotonic() + wait_s, on_idle)
        except StoreUnavailable:
            if owner.is_open:
                raise
            return ()  # closed by another thread while we waited

    def _take_waiting(
        self, owner: SqliteLeaseOwner, request: Claim, deadline: float, on_idle: Callable[[], int]
    ) -> Sequence[Delivery]:
        deliveries = self.take(owner, request, check_first=True)
        if not deliveries and on_idle():
            deliveries = self.take(owner, request, check_first=True)
        if deliveries or time.monotonic() >= deadline:
            return deliveries
        listener = self.wakeups.listen([queue_fifo_name(name) for name in request.queues])
        try:
            seen = None
            while True:
                # Passing over many skipped lanes is slow, so do it only after a change.
                state = (self.data_version(), owner.turns.skipped) if owner.turns.skipped else None
                if state is None or state != seen or self._until_due_s(request.queues) < POLL_INTERVAL_S:
                    deliveries, seen = self.take(owner, request, check_first=True), state
                left_s = deadline - time.monotonic()
                if deliveries or left_s <= 0 or not owner.is_open:
                    return deliveries
                wait_for_wakeup(listener, min(left_s, self._until_due_s(request.queues)))
                on_idle()
        finally:
            if listener is not None:
                listener.close()

    def _until_due_s(self, queues: Sequence[str]) -> float:
        """Return how long to wait for a wakeup. Due messages and other users' writes cause none, so the wait is short."""
        due_at = self.main.read(next_due_at, queues)
        return POLL_INTERVAL_S if due_at is None else min(max(due_at - self.main.clock.wall(), 0.001), POLL_INTERVAL_S)

    def _decode_claimed(self, owner: SqliteLeaseOwner, claimed_rows: ClaimedRows) -> list[Delivery]:
        good, damaged = decode_deliveries(claimed_rows)
        if damaged:
            # If dead-lettering fails, the rows stay claimed and are detected again by the next claim that gets them.
            with suppress(*STORE_ERRORS):
                self.main.write(messages_sql.bury_damaged, owner.node, damaged)
        for queue in claimed_rows.more:
            self.wakeups.notify(queue_fifo_name(queue))
        return good

    def settle(
        self, owner: SqliteLeaseOwner, settlements: Sequence[Settlement], then_take: Claim | None
    ) -> SettleResult:
        """Apply verdicts, write records, publish follow-ups and make the next claim, in one transaction."""
        self._rotation += 1
        transaction = SettleTransaction(owner, self.queues, settlements, then_take, self._rotation)
        if transaction.only_acks:
            try:
                self.main.write(transaction.settle_all_acks)
            except StaleReceipt:
                self.main.write(transaction.settle_each)
        else:
            self.main.write(transaction.settle_each)
        if transaction.records:
            self.notify(transaction.records, transaction.all_stored)
        for queue in transaction.touched:
            self.wakeups.notify(queue_fifo_name(queue))
        got = self._decode_claimed(owner, transaction.claimed_rows) if transaction.claimed_rows.rows else ()
        return SettleResult(tuple(transaction.stale), tuple(got))

    def extend(self, owner: SqliteLeaseOwner, receipts: Sequence[Receipt], lease_s: float) -> list[Receipt]:
        """Renew the owner's lease and return the receipts it no longer holds."""
        held = self.renew(owner, lease_s)
        return [receipt for receipt in receipts if receipt not in held]

    def renew(self, owner: SqliteLeaseOwner, lease_s: float) -> set[tuple[int, int]]:
        """Renew the owner's lease on the renewal connection and return the key and attempt of each of its claims."""

        def work(conn: Connection) -> set[tuple[int, int]]:
            if owner.node:
                owner.renew(conn, lease_s)
            return set(conn.execute("select key, attempt from claimed where node=?", (owner.node,)).fetchall())

        return self.renewal.write(work)

    def data_version(self) -> tuple[int, int]:
        """Return a value that changes with each commit. The pragma leaves out this process's own connection."""
        return self.main.read(lambda conn: (conn.execute("pragma data_version").fetchone()[0], conn.total_changes))

    # ---------------------------------------------------------------- results

    def write_records(self, records: Sequence[Record]) -> None:
        """Store results and notify their waiters."""
        if records:
            self.notify(records, self.main.write(write_records, records))

    def notify(self, records: Sequence[Record], all_stored: bool) -> None:
        """Notify the waiters in this and other processes.

        Unless `all_stored`, they receive only the ids and read the records from the database.
        """
        self.result_listener.deliver(records, all_stored)
        self.result_sender.send(records, self.oid, all_stored)

    def read_records(self, ids: Sequence[str]) -> list[Record | None]:
        """Return the records in the order of `ids`, with None for unknown or expired ones."""
        return self.main.read(read_records, ids)


_stores: weakref.WeakValueDictionary[str, SqliteStore] = weakref.WeakValueDictionary()
_lock = threading.Lock()
# Connections that are closed and locked for the fork in progress.
_closed_for_fork: list[SqliteConnection] = []


def get_sqlite_store(url: str, options: Mapping[str, Any]) -> SqliteStore:
    """Return this process's store for a URL, creating it if needed. The strictest options of all callers apply.

    Raises:
        StoreMisconfigured: The URL or the option ``durability`` is invalid.
    """
    path = database_path(url, options.get("base_dir", ""))
    durability = options.get("durability", "process")
    if durability not in _DURABILITIES:
        raise StoreMisconfigured(f"durability={durability!r} is unknown; use one of {_DURABILITIES}")
    timeout_s, durable = float(options.get("connect_timeout_s", DEFAULT_CONNECT_TIMEOUT_S)), durability == "power"
    with _lock:
        store = _stores.get(path)
        if store is None:
            store = _stores[path] = SqliteStore(path, timeout_s, durable)
            # A store that was never closed must not leave its connections to the garbage collector.
            weakref.finalize(store, _close_connections, (store.main, store.renewal))
        store.tighten_options(timeout_s, durable)
        return store


def _close_connections(connections: tuple[SqliteConnection, ...]) -> None:
    for connection in connections:
        with suppress(*STORE_ERRORS):
            connection.close()


def _before_fork() -> None:
    for store in list(_stores.values()):
        _closed_for_fork.extend(connection for connection in (store.main, store.renewal) if connection.before_fork())


def _after_in_parent() -> None:
    while _closed_for_fork:
        _closed_for_fork.pop().after_fork_in_parent()


def _after_in_child() -> None:
    global _lock
    _lock = threading.Lock()
    _closed_for_fork.clear()
    for store in list(_stores.values()):
        store.after_fork_in_child(random_id())


around_fork(_before_fork, _after_in_parent, _after_in_child)
