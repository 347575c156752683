"""The Redis result listener, which uses one connection for both subscriptions and lookups.

A result record is published on a channel named after its key. A waiter subscribes and then looks the key up once, in
case the record already exists. RESP3 allows both in one write on one connection. After a reconnect, all wanted ids are
subscribed to and looked up again. Records from writers that do not publish are found by rechecking with backoff.

On a cluster, a waiter subscribes to the shard channel, on which Celeriac publishes, and to the plain channel, on which
Celery does. ``records.lua`` publishes on the plain channel too only if that has more subscribers than the shard
channel, which shows that one of Celery's waiters is there. A waiter that was only on the shard channel would hide such
a waiter, so the shard channel is entered last and left first.

Each call of `subscribe` is a request with a number. Its ids are read in one or more lookups, each of which is one MGET.
Only the reader calls this listener, on behalf of all waiting threads (`celeriac.adapters.base.listener`).
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec import Struct

from celeriac._core.model.message import Record
from celeriac._core.model.states import PROPAGATE_STATES, READY_STATES, SUCCESS
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.base.records import record_of
from celeriac.adapters.redis.client.connection import MasterCheck, RedisConnection
from celeriac.adapters.redis.client.resp import PushNotification
from celeriac.adapters.redis.client.transport import NOTHING
from celeriac.adapters.redis.results import RecordLayout

_RECHECK_FIRST_S = 0.5
"""Delay from the start of a wait to the first recheck. It doubles after each one."""
_RECHECK_LAST_S = 5.0
_RECHECK_MAX = 4096
"""The maximum number of ids per recheck. The rest follow in the next one."""
_CHUNK = 256
"""The maximum number of ids per command. Their records, however large, come in one reply."""
_WINDOW = 4
"""The maximum number of lookups in flight, because the server buffers unread replies."""
_CONNECT_FIRST_S = 0.05
"""Initial delay before reconnecting. It doubles after each failure."""
_CONNECT_LAST_S = 1.0
_CONNECT_TIMEOUT_MIN_S = 1.0
"""Minimum connect timeout. Without it, a caller that waits in short intervals would never connect."""
_OUTAGE_S_MAX = 60.0
"""After an outage this long, waiters get an error. It exceeds a failover and the startup of a large server."""
_PUSHES = (b"message", b"subscribe", b"unsubscribe")


class _Lookup(Struct):
    """A lookup in flight."""

    ids: list[str]
    number: int
    """The request number that its reply completes, or 0 for none."""
    due_at: float
    """The monotonic time at which the reply is overdue."""
    new: list[str]
    """Those of `ids` that were subscribed to with it."""


class RedisResultListener:
    """The `BackendListener` for Redis. All methods except `connect` are called with the mailbox's lock held.

    Args:
        wanted: A live view of the task ids that are being waited for.
        on_record: Called with each record received.
    """

    kind = "Redis"

    def __init__(self, layout: RecordLayout, wanted: Mapping[str, object], on_record: Callable[[Record], None]) -> None:
        self._layout = layout
        self.connect_timeout_s = layout.address.connect_timeout_s
        self._key_len = len(layout.task_prefix)
        self._wanted = wanted
        self._on_record = on_record

        self.conn: RedisConnection | None = None
        self.answered = 0
        """The number of the last request whose initial lookup is complete."""
        self._asked = 0
        """The number of the latest request."""
        self._subscribed: set[str] = set()

        self._succeeded = ""
        """The id of the latest SUCCESS that was published."""
        self._spent: list[bytes] = []
        """The channel of a task that has succeeded, if any. It is unsubscribed from together with the next request."""
        self._shard_exits = 0
        """The number of "sunsubscribe" confirmations that are still expected.

        An unexpected one means that the server has ended a subscription by itself.
        """

        self._seen: list[Record] = []
        """The records found while the current connection was being opened."""
        self._queue: deque[tuple[list[str], int]] = deque()
        """The lookups that have not been sent yet, each as the `ids` and the `number` of a `_Lookup`."""
        self._lookups: deque[_Lookup] = deque()
        """The lookups in flight, in the order in which their replies arrive."""

        self._round: list[str] = []
        """The ids that the current recheck round has yet to look up."""
        self._recheck_backoff = Backoff(2 * _RECHECK_FIRST_S, _RECHECK_LAST_S)
        """The delays that follow the first recheck."""
        self._recheck_at = 0.0

        self._down_since: float | None = None
        self._connect_backoff = Backoff(_CONNECT_FIRST_S, _CONNECT_LAST_S)
        self._connect_at = 0.0

    # ---------------------------------------------------------------- subscriptions

    def subscribe(self, ids: Sequence[str], at_once: bool = False) -> int:
        """Subscribe to these ids and look them up once. Return the value that `answered` will have afterwards."""
        self._asked += 1
        recheck_at = time.monotonic() + _RECHECK_FIRST_S
        if len(ids) >= len(self._wanted):  # there are no other waiters
            self._recheck_at = recheck_at
        self._recheck_at = min(self._recheck_at, recheck_at)
        self._recheck_backoff.reset()
        if self.conn is not None:  # otherwise `attach` subscribes to all wanted ids
            self._enqueue(ids, self._asked)
            self._send_lookups()
        return self._asked

    def unsubscribe(self, ids: Iterable[str]) -> None:
        """Unsubscribe from these ids."""
        gone = [task_id for task_id in ids if task_id in self._subscribed]
        succeeded = self._succeeded
        self._succeeded = ""
        if gone and self.conn is not None:
            self._subscribed.difference_update(gone)
            keys = list(map(self._layout.key, gone))
            if not self._spent and gone == [succeeded]:
                # Nothing follows a SUCCESS, so the caller of `get` need not wait for this write.
                self._spent = keys
            else:
                self._send([command for some in batched(keys, _CHUNK) for command in self._unsubscribe_commands(some)])

    def run_timers(self) -> float:
        """Recheck a batch of wanted ids if that is due, and return the monotonic time of the next call."""
        now = time.monotonic()
        if self.conn is not None and now >= self._recheck_at:
            self._recheck(self.conn, now)
        if self.conn is None:
            return self._connect_at
        return min(self._recheck_at, self._lookups[0].due_at) if self._lookups else self._recheck_at

    def _recheck(self, conn: RedisConnection, now: float) -> None:
        if conn.check_master() is MasterCheck.CHANGED:
            self.disconnect()  # the reader then connects to the new master and resubscribes
            return
        if not self._queue:
            if not self._round:
                self._round = list(self._wanted)
            self._enqueue(self._round[-_RECHECK_MAX:], 0)
            del self._round[-_RECHECK_MAX:]
        self._recheck_at = now + self._recheck_backoff.next_delay()
        self._send_lookups()

    def _enqueue(self, ids: Sequence[str], number: int) -> None:
        for start in range(0, len(ids), _CHUNK):
            end = start + _CHUNK
            answers = number if end >= len(ids) else 0  # only the last lookup completes the request
            self._queue.append((list(ids[start:end]), answers))

    def _send_lookups(self) -> None:
        """Send queued lookups until the window is full."""
        while self._queue and len(self._lookups) < _WINDOW and self.conn is not None:
            ids, number = self._queue.popleft()
            ids = [task_id for task_id in ids if task_id in self._wanted]
            if not ids:
                continue  # no waiter needs these ids any more

            key = self._layout.key
            commands: list[Sequence[bytes]] = [(b"MGET", *map(key, ids))]
            new = [task_id for task_id in ids if task_id not in self._subscribed]
            if new:
                self._subscribed.update(new)
                commands = [*self._subscribe_commands(new), *commands]

            self._lookups.append(_Lookup(ids, number, time.monotonic() + self._layout.address.timeout_s, new))
            self._send(commands)

    def _subscribe_commands(self, ids: Iterable[str]) -> list[Sequence[bytes]]:
        assert self.conn is not None
        channels = list(map(self._layout.key, ids))
        if self.conn.has_sharded_pubsub:
            return [(b"SUBSCRIBE", *channels), (b"SSUBSCRIBE", *channels)]
        return [(b"SUBSCRIBE", *channels)]

    def _unsubscribe_commands(self, channels: Sequence[bytes]) -> list[Sequence[bytes]]:
        """Return the commands that give up these channels. The caller must send them."""
        assert self.conn is not None
        if self.conn.has_sharded_pubsub:
            self._shard_exits += len(channels)
            return [(b"SUNSUBSCRIBE", *channels), (b"UNSUBSCRIBE", *channels)]
        return [(b"UNSUBSCRIBE", *channels)]

    def _send(self, commands: Sequence[Sequence[bytes]]) -> None:
        assert self.conn is not None
        if self._spent:
            commands = [*self._unsubscribe_commands(self._spent), *commands]
            self._spent = []
        try:
            self.conn.send(commands)
        except StoreUnavailable:
            self.disconnect()  # the reader reconnects and resubscribes

    # ---------------------------------------------------------------- reading

    def fileno(self) -> int | None:
        """Return the connection's descriptor, or None if disconnected."""
        return None if self.conn is None else self.conn.fileno()

    def read_available(self) -> None:
        """Dispatch all received records. A lost connection is dropped for the reader to reopen; a refusal raises."""
        conn = self.conn
        if conn is None:
            return

        try:
            reply = conn.receive(0.0)
            while reply is not NOTHING:
                self._dispatch(conn, reply)
                reply = conn.read_buffered()
            if self._lookups and self._lookups[0].due_at <= time.monotonic():
                raise StoreUnavailable(f"{conn.where} did not answer in time")
        except StoreUnavailable:
            self.disconnect()
        except BaseException:  # a refusal, which a retry would not fix
            self.disconnect()
            raise

    def _dispatch(self, conn: RedisConnection, reply: object) -> None:
        # Kvrocks sends plain arrays in place of pushes. No record is one of these words.
        if isinstance(reply, PushNotification) or (isinstance(reply, list) and len(reply) == 3 and reply[0] in _PUSHES):
            self._dispatch_push(conn, *reply)
            return

        conn.check(reply)
        assert isinstance(reply, list)
        lookup = self._lookups.popleft()
        for task_id, value in zip(lookup.ids, reply, strict=True):
            if value is not None:
                self._report(record_of(task_id, value, self._layout.formats))

        self.answered = max(self.answered, lookup.number)
        # Only a reply ends an outage: a server accepts connections while it is still loading its data.
        self._down_since = None
        self._connect_backoff.reset()
        self._send_lookups()

    def _dispatch_push(self, conn: RedisConnection, kind: bytes, channel: bytes, data: bytes) -> None:
        if kind in {b"message", b"smessage"}:
            task_id = channel[self._key_len :].decode("utf-8", "surrogatepass")
            if task_id in self._wanted:
                record = record_of(task_id, data, self._layout.formats)
                if record.state == SUCCESS:
                    self._succeeded = task_id
                self._report(record)
        elif kind == b"sunsubscribe":
            if not self._shard_exits:
                raise StoreUnavailable(f"{conn.where} has ended a subscription, because its slot has moved")
            self._shard_exits -= 1

    def _report(self, record: Record) -> None:
        """Pass on a record, except a failure that was sent for an earlier wait.

        Nothing is read between two waits, so such a failure may have been in the socket for a long time, and its task
        may have been retried since. Dropping it loses nothing, because the current wait looks the record up itself.
        """
        if record.state in PROPAGATE_STATES:
            # A failure counts only once the lookup that was sent with the current subscription has been answered.
            is_looked_up = record.id in self._subscribed and not any(record.id in each.new for each in self._lookups)
            if not is_looked_up:
                return
        self._on_record(record)

    # ---------------------------------------------------------------- the connection

    def connect(self, wait_s: float) -> RedisConnection | None:
        """Open a connection for `attach`, or return None if that fails within about `wait_s`.

        Called by one thread, without the lock.

        Raises:
            StoreUnavailable: The outage has lasted longer than `_OUTAGE_S_MAX`.
            StoreMisconfigured: The credentials or settings are wrong.
        """
        conn = RedisConnection(self._layout.address, "celeriac-results")
        bound_s = max(wait_s, _CONNECT_TIMEOUT_MIN_S)

        try:
            conn.connect(bound_s)
            self._seen = self._fetch_existing(conn, bound_s)
            conn.call("HELLO", "3", timeout_s=bound_s)
        except StoreUnavailable:
            conn.close()
            self._record_outage()
            if self._down_since is not None and time.monotonic() - self._down_since > _OUTAGE_S_MAX:
                raise
            return None
        except BaseException:
            conn.close()
            raise
        return conn

    def _fetch_existing(self, conn: RedisConnection, bound_s: float) -> list[Record]:
        """Fetch the wanted records that already exist.

        This runs before subscribing, because the server disconnects a subscriber whose pending output, including large
        replies, exceeds 32 MB.
        """
        ends_at = time.monotonic() + bound_s
        wanted = list(self._wanted)
        found = list[Record]()

        for ids in batched(wanted, _CHUNK):
            values = conn.call(b"MGET", *map(self._layout.key, ids), timeout_s=bound_s)
            found += [
                record_of(task_id, value, self._layout.formats)
                for task_id, value in zip(ids, values, strict=True)
                if value is not None
            ]
            if time.monotonic() > ends_at:
                break
        return found

    def attach(self, conn: RedisConnection) -> None:
        """Start using this connection, and subscribe to and look up all wanted ids."""
        self.conn = conn
        seen = self._seen
        self._seen = []
        for record in seen:
            self._on_record(record)

        self._recheck_backoff.reset()
        self._recheck_at = time.monotonic() + _RECHECK_FIRST_S

        over = {record.id for record in seen if record.state in READY_STATES and record.id in self._wanted}
        if over:  # these need no second lookup, but may still change
            self._subscribed |= over
            self._send(self._subscribe_commands(over))

        left = [task_id for task_id in self._wanted if task_id not in over]
        self._enqueue(left, self._asked)
        if not left:
            self.answered = self._asked
        self._send_lookups()

    def disconnect(self) -> None:
        """Drop the connection. The wanted ids are resubscribed after a reconnect."""
        conn = self.conn
        self.conn = None
        if conn is not None:
            conn.close()
            self._record_outage()
        self._subscribed.clear()
        self._spent = []
        self._shard_exits = 0
        self._queue.clear()
        self._lookups.clear()
        self._round.clear()

    def close(self) -> None:
        """Drop the connection and reset the outage state, so that the next waiter starts afresh."""
        self.disconnect()
        self._down_since = None
        self._connect_at = 0.0
        self._connect_backoff.reset()

    def _record_outage(self) -> None:
        now = time.monotonic()
        if self._down_since is None:
            self._down_since = now
        self._connect_at = now + self._connect_backoff.next_delay()
