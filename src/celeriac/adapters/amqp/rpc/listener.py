"""The listener for ``rpc://`` results: one queue per process, consumed over one connection while a caller waits.

Task messages name the queue, so it is declared before the first task is sent (`RpcResultListener.declare_reply_queue`). Results stay
in it until a caller waits; from then on the server pushes them into a bounded cache, which holds their only copy. The
queue outlives the connection. Results in flight during a connection loss are unacknowledged and are redelivered, and
duplicates are harmless.

To learn whether everything in the queue has arrived, the listener sends a fence. A fence also proves that the server
and the queue still exist.

The listener has no thread. A `ResultMailbox` (`celeriac.adapters.base.listener`) calls it on the threads that wait for
results: first `connect` and `attach`, and then `read_available` whenever `fileno` is readable, and `run_timers` at the
time that it last returned. `subscribe` numbers the requests of those threads. A thread that must see all existing
results waits until `answered` has reached its number.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from celeriac._core.model.ids import random_id
from celeriac._core.model.message import Record
from celeriac._core.model.runs.shield import shielded
from celeriac._core.model.states import SUCCESS
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.system.sockets import wait_readable
from celeriac._core.wire.result_formats import JSON_ONLY, ResultFormats
from celeriac.adapters.amqp.client.channel import AmqpChannel, ChannelEvent
from celeriac.adapters.amqp.client.declaring import DeclarationLock
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.frames import Deliver
from celeriac.adapters.amqp.declare import Declarer
from celeriac.adapters.amqp.rpc.cache import ReplyCache
from celeriac.adapters.amqp.rpc.replies import ReplyDecoder, fence
from celeriac.adapters.base.errors import STORE_ERRORS, StoreRejected, StoreUnavailable

_SILENCE_S = 10.0
"""After this long without input, a waiting caller sends a fence to check the server."""
_FENCE_TIMEOUT_S = 3.0
"""How long a fence may take to arrive."""
_POLL_S = 1.0
"""How often to check the connection, e.g. for the end of a resource alarm, during which no fence can be sent."""
_EXPIRES_S = 86400.0
"""If results never expire, the queue of a process that exited without closing is deleted after this long."""
_EXPIRES_S_MIN = 60.0
_CONNECT_FIRST_S = 0.05
"""The first pause after a lost or failed connection. It doubles."""
_CONNECT_LAST_S = 1.0
_CONNECT_TIMEOUT_MIN_S = 1.0
"""The minimum connect timeout. Without it, a caller that waits in short intervals would never connect."""
_OUTAGE_S_MAX = 60.0
"""After an outage this long, waiting callers get the error."""
_UNACKED_MAX = 256
"""The most messages that may be redelivered after a connection loss."""
_PREFETCH = 4 * _UNACKED_MAX
"""The most messages that pile up outside the cache while no caller waits. The others stay on the server."""
_ACK_INTERVAL_S = 0.1
"""Results that arrive within this time share an acknowledgement."""
_WRITE_S = 1.0
_CLOSE_S = 1.0


class _Fence(NamedTuple):
    """A fence that was sent and has not come back."""

    number: int
    deadline: float
    """The monotonic time at which the connection counts as lost."""


class RpcResultListener:
    """The result listener for reply queues. All methods but `connect` and `declare_reply_queue` run under its mailbox's
    lock.

    Args:
        address: The server to connect to.
        expires_s: Seconds to keep results, or None for no expiry.
        wanted: A live mapping whose keys are the task ids that callers wait for.
        on_record: Called with each received record.
        is_replicated: Whether the queue is a quorum queue.
        formats: The serializers that replies may be written in.
    """

    kind = "rpc"

    def __init__(
        self,
        address: AmqpAddress,
        expires_s: float | None,
        wanted: Mapping[str, object],
        on_record: Callable[[Record], None],
        is_replicated: bool = False,
        formats: ResultFormats = JSON_ONLY,
    ) -> None:
        self.connect_timeout_s = address.connect_timeout_s
        self.queue = random_id()
        """The queue's name, which task messages carry as `reply_to`."""
        self.cache = ReplyCache(wanted, expires_s)
        # Only missed heartbeats make the server redeliver the results that it sent over a connection that went silent.
        self.connection = SharedAmqpConnection(address, "celeriac-results")
        self._declarer = Declarer(self.connection)
        self._on_record = on_record
        self._is_replicated = is_replicated
        self._decoder = ReplyDecoder(formats)

        self._expires_s = max(_EXPIRES_S_MIN, expires_s or _EXPIRES_S)
        """How long the queue may be unused before the server deletes it."""
        self._is_expiring = bool(expires_s)
        """Whether the results in the queue expire after that time too."""
        self._reached_until = 0.0
        """The monotonic time until which the queue is known to exist. To *reach* the queue is to declare it.

        It is 0 until the queue is declared, and after `close`. If the queue may be gone, it is a past time instead.
        """
        self._poll_at = 0.0
        """When to next check, before a task is sent, that the connection is alive."""
        self._reaching = DeclarationLock(self.connection)

        self._channel: AmqpChannel | None = None
        """The latest channel, on which the queue was declared."""
        self._consumer_channel: AmqpChannel | None = None
        """The channel that receives results. `declare_reply_queue` may have opened a newer one since."""
        self._consumes = False
        """True from `attach` until `disconnect` or `close`."""
        self._events: deque[tuple[int, ChannelEvent]] = deque()
        """Events read by any thread, each with the number of its channel (see `_subscription`)."""

        self._subscription = 0
        """The number of the latest channel, which tells its events from those of earlier ones.

        Despite its name, it has nothing to do with the numbers that `subscribe` returns.
        """
        self._consumer_count = 0
        self.answered = 0
        """The number of the last `subscribe` request that is complete."""
        self._asked = 0
        """The number of the last `subscribe` request. A fence carries it, and so completes all requests up to it."""

        self._tag = 0
        """The last delivery tag on this channel."""
        self._unacked = 0
        self._ack_at = 0.0
        self._fences: deque[_Fence] = deque()
        """The fences in flight, as (number, monotonic deadline)."""
        self._received_at = 0.0

        self._down_since: float | None = None
        self._connect_backoff = Backoff(_CONNECT_FIRST_S, _CONNECT_LAST_S)
        self._reconnect_at = 0.0

    # ---------------------------------------------------------------- the queue

    @property
    def is_reached(self) -> bool:
        """Whether the queue has been declared."""
        return self._reached_until > 0.0

    def declare_reply_queue(self) -> None:
        """Make sure that the queue exists before a message names it. Cheap if it does. Thread-safe.

        Raises StoreUnavailable, StoreMisconfigured.
        """
        now = time.monotonic()
        if now >= self._poll_at:
            # Nothing reads between waits, so check for a loss here. After a reconnect the queue may be gone.
            self._poll_at = now + _POLL_S
            with suppress(StoreUnavailable):
                self.connection.poll_events()
        channel = self._channel
        if now >= self._reached_until or channel is None or not channel.is_open:
            self._reach(self.connect_timeout_s)
            # Wake any waiter, since this thread may have read its results.
            self.connection.notify()

    @shielded
    def _reach(self, timeout_s: float) -> AmqpChannel:
        """Return an open channel. Declare the queue if the channel is new, or the queue is no longer known to exist."""

        def reach() -> AmqpChannel:
            channel = self._channel
            is_new = channel is None or not channel.is_open
            if channel is None or is_new:
                number = self._subscription + 1
                self._subscription = number
                channel = self.connection.open_channel(lambda event: self._events.append((number, event)), timeout_s)
                self._channel = channel

            now = time.monotonic()
            if is_new or now >= self._reached_until:
                arguments: dict[str, object] = {"x-expires": round(self._expires_s * 1000)}
                if self._is_expiring:
                    # A process that sends tasks for months without reading results must not fill the server.
                    arguments["x-message-ttl"] = arguments["x-expires"]
                if self._is_replicated:
                    arguments["x-queue-type"] = "quorum"
                frames = methods.queue_declare(channel.number, self.queue, arguments=arguments)
                channel.call(frames, spec.Queue.DeclareOk, timeout_s)
                if self._is_replicated and now >= self._reached_until:
                    self._declarer.flush()
                # A declaration counts as a use, so the queue does not expire while this process sends tasks.
                self._reached_until = now + self._expires_s / 2
            return channel

        return self._reaching.run(reach)

    # ---------------------------------------------------------------- requests

    def subscribe(self, ids: Sequence[str], at_once: bool) -> int:
        """Report the cached records of `ids` and return the request's number.

        With `at_once`, `answered` reaches that number once everything that was in the queue has arrived.
        """
        self._asked += 1
        is_here = bool(ids)
        for task_id in ids:
            record = self.cache.get(task_id)
            if record is not None:
                self._on_record(record)
            is_here = is_here and record is not None and record.state == SUCCESS  # a success is never replaced

        if (
            at_once
            and self.answered == self._asked - 1
            and (is_here or self.connection.is_blocked or not self.is_reached)
        ):
            # No earlier request is open, and this one needs no fence: all its tasks have succeeded, or the queue has
            # never been declared. During an alarm, no fence can be sent.
            self.answered = self._asked
        elif at_once:
            self._send_fence()
        return self._asked

    def _send_fence(self) -> None:
        """Send a fence now if connected; otherwise it is sent on the next connect."""
        channel = self._channel
        if not self._consumes or channel is None:
            return
        try:
            channel.publish("", self.queue, fence(self._asked), b"", mandatory=True, timeout_s=_WRITE_S)
        except StoreUnavailable:
            self.disconnect()
        else:
            self._fences.append(_Fence(self._asked, time.monotonic() + _FENCE_TIMEOUT_S))

    def unsubscribe(self, ids: Iterable[str]) -> None:
        """Do nothing, because every result for this process arrives on the same queue."""

    def run_timers(self) -> float:
        """Check the server after a long silence, and return the monotonic time at which to be called again."""
        now = time.monotonic()
        if not self._consumes:
            return self._reconnect_at

        if self._unacked and now >= self._ack_at and not self._has_more():
            # Acknowledge only when idle, so that it delays no waiter.
            self._ack_at = now + _ACK_INTERVAL_S
            self.acknowledge()

        if self.connection.is_blocked:
            # During a resource alarm no fence can come back, so the open requests are completed without one.
            self._fences.clear()
            self.answered = self._asked
            return now + _POLL_S

        if self._fences:
            if now < self._fences[0].deadline:
                return self._fences[0].deadline
            # The oldest fence is overdue, so the connection counts as lost.
            if endpoint := self.connection.endpoint:
                self.connection.cluster.avoid(endpoint)
            self.connection.close()
            self.disconnect()
        elif now >= self._received_at + _SILENCE_S:
            self._send_fence()
        return self._due_at()

    def _has_more(self) -> bool:
        return bool(wait_readable([self.connection.fileno()], 0))

    def _due_at(self) -> float:
        if not self._consumes:
            return self._reconnect_at
        check_at = self._fences[0].deadline if self._fences else self._received_at + _SILENCE_S
        return min(check_at, self._ack_at) if self._unacked else check_at

    # ---------------------------------------------------------------- receiving

    def fileno(self) -> int | None:
        """Return the connection's descriptor, or None while not consuming."""
        return self.connection.fileno() if self._consumes else None

    def read_available(self) -> None:
        """Cache and report all results that have arrived."""
        if not self._consumes:
            return
        try:
            self.connection.poll_events(is_reader=True)
        except StoreUnavailable:
            self._process_events()
            self.disconnect()
        else:
            self._process_events()
            if self._channel is not self._consumer_channel:
                # `declare_reply_queue` has replaced a closed channel, and the new one has no consumer yet.
                self.disconnect()

    def _process_events(self) -> None:
        events = self._events
        gone = False
        tag = 0  # the last delivery tag of the current channel; the results of earlier channels cannot be acknowledged

        while events:
            number, event = events.popleft()
            if type(event) is Deliver:
                if number == self._subscription:
                    tag = event.delivery_tag
                reply = self._decoder.decode(event.header, event.body)
                if type(reply) is Record:
                    if self.cache.put(reply):
                        self._on_record(reply)
                elif type(reply) is int:  # the number of a fence
                    self._on_fence(reply)
            elif number == self._subscription:
                # The channel closed, the consumer was cancelled, or the fence was returned: the queue may be gone.
                gone = True
            self._received_at = time.monotonic()

        if tag:
            self._unacked += tag - self._tag
            self._tag = tag
            if self._unacked >= _UNACKED_MAX:
                self.acknowledge()

        if gone:
            self._reached_until = min(self._reached_until, time.monotonic())
            self.disconnect()

    def acknowledge(self) -> None:
        """Acknowledge all results received so far."""
        channel = self._channel
        unacked = self._unacked
        self._unacked = 0
        if unacked and self._consumes and channel is not None:
            with suppress(*STORE_ERRORS):  # on failure they are redelivered
                channel.send(methods.basic_ack(channel.number, self._tag, multiple=True), _WRITE_S)

    def _on_fence(self, number: int) -> None:
        # A number that was never sent belongs to another sender.
        if number <= self._asked:
            self.answered = max(self.answered, number)
        while self._fences and self._fences[0].number <= number:
            self._fences.popleft()

    # ---------------------------------------------------------------- the connection

    def connect(self, wait_s: float) -> AmqpChannel | None:
        """Start a consumer and return its channel for `attach`, or None on failure. Called by one thread, without the
        lock.
        """
        timeout_s = max(wait_s, _CONNECT_TIMEOUT_MIN_S)
        try:
            channel = self._reach(timeout_s)
            # Use a new consumer tag, because the server may still know the previous one on this channel.
            self._consumer_count += 1
            tag = f"results-{self._consumer_count}"
            # The cluster keeps an earlier consumer on a lost server for a minute, and would give it every second
            # result. Each new consumer therefore has a higher priority.
            arguments = {"x-priority": self._consumer_count}
            frames = methods.basic_consume(channel.number, self.queue, tag, arguments=arguments)

            try:
                channel.call(methods.basic_qos(channel.number, _PREFETCH), spec.Basic.QosOk, timeout_s)
                channel.call(frames, spec.Basic.ConsumeOk, timeout_s)
            except StoreUnavailable as unanswered:
                # The channel may be waiting for a leader that has gone silent, and a new one finds its successor.
                self.connection.drop(channel, unanswered)
                raise
        except (StoreUnavailable, StoreRejected) as exc:
            if isinstance(exc, StoreRejected):
                self._reached_until = min(self._reached_until, time.monotonic())
            self._schedule_reconnect()
            if self._down_since is not None and time.monotonic() - self._down_since > _OUTAGE_S_MAX:
                raise
            return None
        return channel

    def attach(self, connection: AmqpChannel) -> None:
        """Start receiving results on a channel returned by `connect`."""
        self._channel = connection
        self._consumer_channel = connection
        self._consumes = True
        self._tag = 0
        self._unacked = 0
        self._received_at = time.monotonic()
        self._down_since = None
        self._connect_backoff.reset()
        self._process_events()
        if self.answered < self._asked:
            self._send_fence()

    def disconnect(self) -> None:
        """Stop receiving and schedule a reconnect. The wanted ids are kept."""
        if self._consumes:
            self._consumes = False
            self._schedule_reconnect()
        self._fences.clear()

    def close(self) -> None:
        """Delete the queue and close the connection. Idempotent; never raises."""
        channel = self._channel
        if self.is_reached and channel is not None and channel.is_open and not self.connection.is_blocked:
            # If the delete fails, the queue expires later. eventlet refuses to wait for the reply beside another waiter.
            with suppress(*STORE_ERRORS, RuntimeError):
                channel.call(methods.queue_delete(channel.number, self.queue), spec.Queue.DeleteOk, _CLOSE_S)

        self._consumes = False
        self._unacked = 0
        self._channel = None
        self.connection.close()

        self._reached_until = 0.0
        self._fences.clear()
        self._events.clear()
        self.cache.clear()
        self.answered = self._asked
        self._down_since = None
        self._reconnect_at = 0.0
        self._connect_backoff.reset()

    def _schedule_reconnect(self) -> None:
        now = time.monotonic()
        if self._down_since is None:
            self._down_since = now
        self._reconnect_at = now + self._connect_backoff.next_delay()
