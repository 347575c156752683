"""The connections of a process to one SQL database. Its brokers, result backends and state stores share them.

An event loop cannot take a connection from SQLAlchemy, which may connect or wait for a free one. For a blocking send,
taking and returning one is a sixth of the client's work. So once a send has asked for it, a call leaves its connection
to the next send instead of returning it. That *kept connection* is no further one: any other call that needs a
connection returns it first. A sender makes such a call every few seconds, so ``pool_recycle`` still applies.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import attrgetter
from weakref import WeakSet, WeakValueDictionary

import sqlalchemy as sa

from celeriac._core.system.fork import WORKER_FORK_HOOKS, after_fork_each
from celeriac.adapters.sql.deadlines import Watchdog, WatchedCall, current_call
from celeriac.adapters.sql.dialects import STALL_S

_KEPT = "kept"
_use_listeners = attrgetter("checkout", "checkin", "reset")
_WORKER_CONNECTIONS = 2
"""One for the node's loop, and one for its other threads. The listener has a third."""


class SqlPool:
    """An engine with the watchdog of its calls. Thread-safe; a forked child starts with no connections."""

    def __init__(self, engine: sa.Engine, key: object) -> None:
        self.engine = engine
        self.users: WeakSet[object] = WeakSet()
        """The `Database` objects that have opened this pool and not closed it yet."""
        self.watchdog = Watchdog()
        self.generation = 0
        """Changes when all connections are given up. Whoever is using an older one closes it afterwards."""
        self._key = key  # keeps the functions in it alive, so that no other gets the same address
        self._slots: threading.Semaphore | None = None
        """After `limit_to_worker`, the semaphore by which the calls take turns at the connections."""
        self._next_in_line = threading.Lock()
        """Held by the caller that gets the next free connection."""
        self._timed_out_at = -math.inf
        self._kept: dict[str, sa.Connection] = {}
        """Empty, or the kept connection under the key `_KEPT`. It changes only by single, atomic operations."""
        self._is_kept_wanted = False
        self._inherited: list[object] = []
        _pools.add(self)

    def reset_after_fork(self) -> None:
        """Start an empty pool. The parent's connections stay referenced, so that no finalizer closes them."""
        self.watchdog = Watchdog()
        self._slots = None
        self._next_in_line = threading.Lock()
        self._inherited += (self.engine.pool, self._kept)
        self._kept = {}
        self._is_kept_wanted = False
        self.engine.dispose(close=False)

    def connect(self, call: WatchedCall) -> sa.Connection:
        """Take a connection. Raises TimeoutError if the call waits in line, and the server answers nobody for its limit.

        SQLAlchemy would give a free one back to the caller that has just returned it, while another waits in vain. So
        if connections are short, callers line up at a lock, and one connection is reserved for the holder of that lock.
        """
        if self._kept:
            self._return_kept()
        next_in_line = self._next_in_line
        if _has_more_than(self.engine.pool, reserved=int(next_in_line.locked())):
            return self.engine.connect()

        call.is_in_line = True
        is_first = False
        try:
            wait_s = call.limit_s
            while not (is_first := next_in_line.acquire(timeout=max(wait_s, 0.0))):
                wait_s = call.left_s
                if wait_s <= 0:
                    raise TimeoutError
            return self.engine.connect()
        finally:
            call.is_in_line = False
            if is_first:
                next_in_line.release()

    def release(self, conn: sa.Connection, generation: int) -> None:
        """Give back a connection that was taken in this generation."""
        if self._kept:
            self._return_kept()
        if not (self._is_kept_wanted and self.keep(conn, generation)):
            conn.close()

    def take_kept(self) -> sa.Connection | None:
        """Take the kept connection, if there is one, without blocking."""
        self._is_kept_wanted = True
        return None if self._is_use_observed() else self._kept.pop(_KEPT, None)

    def put_back(self, conn: sa.Connection) -> None:
        """Undo `take_kept` for a caller that has not used the connection, and will `connect` instead."""
        if self._kept.setdefault(_KEPT, conn) is not conn:  # another thread has just released one
            conn.invalidate()
            conn.close()

    def keep(self, conn: sa.Connection, generation: int) -> bool:
        """Make a connection the kept one, without blocking. Return False if the caller has to `release` it instead."""
        if conn.invalidated or generation != self.generation or not self._may_keep():
            return False
        if self._kept.setdefault(_KEPT, conn) is not conn:
            return False
        if generation != self.generation:  # `discard` has run meanwhile, and may have missed it
            self._close_kept()
        return True

    def _may_keep(self) -> bool:
        pool = self.engine.pool
        if not isinstance(pool, sa.pool.QueuePool) or not self.users or self._slots is not None:
            return False
        if self._is_use_observed():
            return False
        # The last connection is never kept, or a blocking call on a loop would wait for a send of that loop.
        has_another = _has_more_than(pool, reserved=0)
        is_surplus = 0 < pool.size() <= pool.checkedin()
        return has_another and not is_surplus

    def _is_use_observed(self) -> bool:
        """Return whether the user handles the pool's events, which a kept connection would skip."""
        return any(_use_listeners(self.engine.pool.dispatch))

    def _return_kept(self) -> None:
        conn = self._kept.pop(_KEPT, None)
        if conn is not None:
            conn.close()

    def _close_kept(self) -> None:
        conn = self._kept.pop(_KEPT, None)
        if conn is not None:
            conn.invalidate()
            conn.close()

    def leave(self, user: object) -> None:
        """Remove a user, and close the connections if it was the last."""
        self.users.discard(user)
        if not self.users:
            self.discard()
            self.watchdog.stop_if_idle()

    def close_if_unused(self) -> None:
        """Call after returning a connection. If the last user has left meanwhile, nobody else would close it."""
        if not self.users:
            self.engine.pool.dispose()

    def discard(self) -> None:
        """Close all connections; one that is in use is closed after its transaction."""
        self.generation += 1
        self._close_kept()
        self.engine.pool.dispose()

    def limit_to_worker(self) -> None:
        """Keep at most two connections from now on. The threads of a worker's node take turns."""
        self._slots = self._slots or threading.Semaphore(_WORKER_CONNECTIONS)

    def note_timeout(self) -> None:
        """Record that a statement has timed out."""
        self._timed_out_at = time.monotonic()

    def has_timed_out(self) -> bool:
        """Return whether a statement has timed out recently, so that a table may be locked."""
        return time.monotonic() - self._timed_out_at < 2 * STALL_S

    @contextmanager
    def watching(self, call: WatchedCall) -> Iterator[None]:
        """Apply the timeout of `call` to the block, which takes its connections from the engine."""
        slots = self._slots
        watchdog = self.watchdog
        token = current_call.set(call)
        watchdog.add(call)

        # Two slow calls must not keep a lease from being renewed, so a third one soon gets a connection of its own.
        has_slot = slots is not None and slots.acquire(timeout=call.limit_s / 4)

        try:
            yield
        finally:
            watchdog.remove(call)
            current_call.reset(token)
            self.close_if_unused()
            if slots is not None:
                pool = self.engine.pool
                # A call that got no slot may have opened a further connection. If too many are idle now, all idle ones
                # are closed, and later calls open new ones.
                if isinstance(pool, sa.pool.QueuePool) and pool.checkedin() > _WORKER_CONNECTIONS:
                    pool.dispose()
                if has_slot:
                    slots.release()


def _has_more_than(pool: sa.Pool, reserved: int) -> bool:
    """Return whether a pool has more than so many free connections, or may open another."""
    if not isinstance(pool, sa.pool.QueuePool):
        return True
    overflow_max = pool._max_overflow  # noqa: SLF001 - it has no public name
    return overflow_max < 0 or pool.overflow() < overflow_max or pool.checkedin() > reserved


_pools = after_fork_each(SqlPool.reset_after_fork)
_by_key: WeakValueDictionary[str, SqlPool] = WeakValueDictionary()


def _stop_watchdogs() -> None:
    """End the watchdog threads before a worker forks its children.

    Queries that were made while the app was imported may have started a thread, and a worker would then not fork.
    """
    for pool in list(_pools):
        pool.watchdog.stop_if_idle()


WORKER_FORK_HOOKS.append(_stop_watchdogs)


def shared_pool(key: object, user: object, create_engine: Callable[[], sa.Engine]) -> SqlPool:
    """Add `user` to the pool whose key has the same `repr`, which is created if it has no other user.

    `key` has all that affects a connection, and may contain functions. The `repr` of a function has its address, so the
    pool keeps the key alive. Otherwise another function could get the same address, and match this pool.
    """
    pool = _by_key.get(repr(key))
    if pool is None or not pool.users:
        pool = SqlPool(create_engine(), key)
        _by_key[repr(key)] = pool
    pool.users.add(user)
    return pool
