"""Receiving the ``rpc://`` results of one process from its reply queue.

Each task message names the reply queue of the process that has sent it, and a worker publishes the result there. The
queue therefore has to exist before the first task is sent. Results stay in it until a caller first waits. From then on
the server pushes them, and the listener puts them into its cache (`cache.py`) and acknowledges them.

The listener has no thread. A `ResultMailbox` (`celeriac.adapters.base.listener`) calls it on the threads that wait for
results: first `connect` and `attach`, and then `read_available` whenever `fileno` is readable, and `run_timers` at the
time that it last returned. Between two waits, only a send reads from the connection, to see whether it was lost.

A caller that asks for the present state of a task has to know that no result is still on its way, but the server does
not tell a consumer that its queue is empty. The listener finds that out with a fence:

1. `subscribe` gives the caller's request the next number, say 7, and publishes a fence with that number to the queue.
2. The results that were in the queue arrive, and then the fence.
3. `answered` becomes 7, which completes this request and all earlier ones.

A fence also proves that the server and the queue still exist.

| Case                                     | What happens                         | Reason                             |
|------------------------------------------|--------------------------------------|------------------------------------|
| Half of the queue's expiry time has      | The next send declares the queue     | A declaration counts as a use, so  |
| passed                                   | again.                               | the queue does not expire.         |
| The tasks of a request have succeeded,   | It needs no fence, unless an earlier | Nothing that could arrive would    |
| or the queue was never declared          | request is open.                     | change the answer.                 |
| A resource alarm blocks the connection   | Requests are completed at once.      | No fence can be published.         |
| Nothing has arrived for `_SILENCE_S`     | A fence is sent.                     | The connection may be dead.        |
| A fence is overdue                       | The listener reconnects, to another  | The server may be cut off from its |
|                                          | one if there are several servers.    | cluster.                           |
| The connection is lost                   | The listener reconnects, and sends a | The queue outlives the connection, |
|                                          | new fence for the open requests.     | but their fences may be lost.      |
| A result arrives again after a reconnect | It is cached like any other.         | A repeated record does no harm.    |
| The channel closes, the consumer is      | The queue is declared again, and     | The queue may have been deleted.   |
| cancelled, or a fence is returned        | gets a new consumer.                 |                                    |
| A sending thread has replaced a closed   | The listener starts a new consumer.  | The new channel has none.          |
| channel                                  |                                      |                                    |
| Connecting fails for `_OUTAGE_S_MAX`     | The waiting caller gets the error.   | It might otherwise wait forever.   |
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
"""The queue may be unused for at least this long, however soon its results expire."""
_CONNECT_FIRST_S = 0.05
"""The first pause after a lost or failed connection. It doubles."""
_CONNECT_LAST_S = 1.0
_CONNECT_TIMEOUT_MIN_S = 1.0
"""The minimum connect timeout. Without it, a caller that waits in short intervals would never connect."""
_OUTAGE_S_MAX = 60.0
"""After an outage this long, waiting callers get the error."""
_UNACKED_MAX = 256
"""At this many messages, an acknowledgement does not wait for a pause. That limits the redeliveries after a loss."""
_PREFETCH = 4 * _UNACKED_MAX
"""The most messages that pile up outside the cache while no caller waits. The others stay on the server."""
_ACK_INTERVAL_S = 0.1
"""Results that arrive within this time share an acknowledgement."""
_WRITE_S = 1.0
_CLOSE_S = 1.0


class _Fence(NamedTuple):
    """A fence that was sent and has not come back."""

    number: int
    """That of the last request before it."""
    deadline: float
    """The monotonic time at which the connection counts as lost."""


class RpcResultListener:
    """The `BackendListener` of a reply queue.

    All methods but `connect` and `declare_reply_queue` run under the lock of its mailbox.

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

        self._unused_s = max(_EXPIRES_S_MIN, expires_s or _EXPIRES_S)
        """How long the queue may be unused before the server deletes it."""
        self._do_results_expire = bool(expires_s)
        self._declared_until = 0.0
        """The monotonic time at which the queue has to be declared again.

        It is 0 before the first declaration and after `close`, and a past time if the queue may have been deleted.
        """
        self._poll_at = 0.0
        """When to next check, before a task is sent, that the connection is alive."""
        self._declaring = DeclarationLock(self.connection)

        self._channel: AmqpChannel | None = None
        """The latest channel, on which the queue was declared."""
        self._channel_serial = 0
        """Counts the channels, and so tells the events of the latest one from those of earlier ones."""
        self._events: deque[tuple[int, ChannelEvent]] = deque()
        """The events that any thread has read and that are not processed yet, each with the serial of its channel."""

        self._consumer_channel: AmqpChannel | None = None
        """The channel that receives results. `declare_reply_queue` may have opened a newer one since."""
        self._consumer_count = 0
        """How many consumers were started. It gives each its tag and its priority."""
        self._is_consuming = False
        """True from `attach` until `disconnect` or `close`."""

        self._requested = 0
        """The number of the last `subscribe` request."""
        self.answered = 0
        """The number of the last `subscribe` request that is complete."""
        self._fences: deque[_Fence] = deque()
        """The fences in flight, oldest first."""
        self._received_at = 0.0
        """The monotonic time from which the server's silence is measured."""

        self._last_tag = 0
        """The delivery tag of the last message that has arrived since `attach`."""
        self._unacked_count = 0
        self._ack_at = 0.0
        """The monotonic time before which `run_timers` sends no further acknowledgement."""

        self._down_since: float | None = None
        """The monotonic time at which the present outage began."""
        self._connect_backoff = Backoff(_CONNECT_FIRST_S, _CONNECT_LAST_S)
        self._reconnect_at = 0.0

    # ---------------------------------------------------------------- the queue

    @property
    def _was_declared(self) -> bool:
        return self._declared_until > 0.0

    def _doubt_queue(self) -> None:
        """Have the queue declared again before its next use, because it may have been deleted."""
        self._declared_until = min(self._declared_until, time.monotonic())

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
        if now >= self._declared_until or channel is None or not channel.is_open:
            self._ensure_queue(self.connect_timeout_s)
            # Wake any waiter, since this thread may have read its results.
            self.connection.notify()

    @shielded
    def _ensure_queue(self, timeout_s: float) -> AmqpChannel:
        """Return an open channel. Declare the queue if the channel is new, or the last declaration is too old."""

        def declare() -> AmqpChannel:
            channel = self._channel
            is_new = channel is None or not channel.is_open
            if channel is None or is_new:
                serial = self._channel_serial + 1
                self._channel_serial = serial
                channel = self.connection.open_channel(lambda event: self._events.append((serial, event)), timeout_s)
                self._channel = channel

            now = time.monotonic()
            if is_new or now >= self._declared_until:
                frames = methods.queue_declare(channel.number, self.queue, arguments=self._queue_arguments())
                channel.call(frames, spec.Queue.DeclareOk, timeout_s)
                if self._is_replicated and now >= self._declared_until:
                    self._declarer.flush()  # the declaration may have created the quorum queue
                self._declared_until = now + self._unused_s / 2
            return channel

        return self._declaring.run(declare)

    def _queue_arguments(self) -> dict[str, object]:
        arguments: dict[str, object] = {"x-expires": round(self._unused_s * 1000)}
        if self._do_results_expire:
            # A process that sends tasks for months without reading results must not fill the server.
            arguments["x-message-ttl"] = arguments["x-expires"]
        if self._is_replicated:
            arguments["x-queue-type"] = "quorum"
        return arguments

    # ---------------------------------------------------------------- requests

    def subscribe(self, ids: Sequence[str], at_once: bool) -> int:
        """Report the cached records of `ids` and return the request's number.

        With `at_once`, `answered` reaches that number once everything that was in the queue has arrived.
        """
        self._requested += 1
        have_all_succeeded = bool(ids)
        for task_id in ids:
            record = self.cache.get(task_id)
            if record is not None:
                self._on_record(record)
            if record is None or record.state != SUCCESS:
                have_all_succeeded = False

        if at_once:
            # `answered` stands for all earlier requests too, so it cannot pass one that still waits for its fence.
            is_only_request = self.answered == self._requested - 1
            if is_only_request and (have_all_succeeded or self.connection.is_blocked or not self._was_declared):
                self.answered = self._requested
            else:
                self._send_fence()
        return self._requested

    def _send_fence(self) -> None:
        """Send a fence now if connected; otherwise it is sent on the next connect."""
        channel = self._channel
        if not self._is_consuming or channel is None:
            return
        try:
            channel.publish("", self.queue, fence(self._requested), b"", mandatory=True, timeout_s=_WRITE_S)
        except StoreUnavailable:
            self.disconnect()
        else:
            self._fences.append(_Fence(self._requested, time.monotonic() + _FENCE_TIMEOUT_S))

    def unsubscribe(self, ids: Iterable[str]) -> None:
        """Do nothing, because every result for this process arrives on the same queue."""

    def run_timers(self) -> float:
        """Acknowledge results and check the server if that is due. Return the monotonic time of the next call."""
        now = time.monotonic()
        if not self._is_consuming:
            return self._reconnect_at

        if self._unacked_count and now >= self._ack_at and not self._has_unread_input():
            # Acknowledge only when idle, so that it delays no waiter.
            self._ack_at = now + _ACK_INTERVAL_S
            self.acknowledge()

        if self.connection.is_blocked:
            # No fence can come back during an alarm.
            self._fences.clear()
            self.answered = self._requested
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
        return self._next_timer_at()

    def _has_unread_input(self) -> bool:
        return bool(wait_readable([self.connection.fileno()], 0))

    def _next_timer_at(self) -> float:
        if not self._is_consuming:
            return self._reconnect_at
        check_at = self._fences[0].deadline if self._fences else self._received_at + _SILENCE_S
        return min(check_at, self._ack_at) if self._unacked_count else check_at

    # ---------------------------------------------------------------- receiving

    def fileno(self) -> int | None:
        """Return the connection's descriptor, or None while not consuming."""
        return self.connection.fileno() if self._is_consuming else None

    def read_available(self) -> None:
        """Cache and report all results that have arrived."""
        if not self._is_consuming:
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
        """Handle the events that were read. Results and fences count from any channel, others only from the latest."""
        events = self._events
        may_be_deleted = False
        tag = 0  # the last delivery tag of the current channel; the results of earlier channels cannot be acknowledged

        while events:
            serial, event = events.popleft()
            if type(event) is Deliver:
                if serial == self._channel_serial:
                    tag = event.delivery_tag
                reply = self._decoder.decode(event.header, event.body)
                if type(reply) is Record:
                    if self.cache.put(reply):
                        self._on_record(reply)
                elif type(reply) is int:  # the number of a fence
                    self._on_fence(reply)
            elif serial == self._channel_serial:
                # The channel closed, the consumer was cancelled, or the fence was returned.
                may_be_deleted = True
            self._received_at = time.monotonic()

        if tag:
            self._unacked_count += tag - self._last_tag
            self._last_tag = tag
            if self._unacked_count >= _UNACKED_MAX:
                self.acknowledge()

        if may_be_deleted:
            self._doubt_queue()
            self.disconnect()

    def acknowledge(self) -> None:
        """Acknowledge all results received so far."""
        channel = self._channel
        unacked_count = self._unacked_count
        self._unacked_count = 0
        if unacked_count and self._is_consuming and channel is not None:
            with suppress(*STORE_ERRORS):  # on failure they are redelivered
                channel.send(methods.basic_ack(channel.number, self._last_tag, multiple=True), _WRITE_S)

    def _on_fence(self, number: int) -> None:
        # A number that was never sent belongs to another sender.
        if number <= self._requested:
            self.answered = max(self.answered, number)
        while self._fences and self._fences[0].number <= number:
            self._fences.popleft()

    # ---------------------------------------------------------------- the connection

    def connect(self, wait_s: float) -> AmqpChannel | None:
        """Start a consumer and return its channel for `attach`, or None on failure. Raises after a long outage."""
        timeout_s = max(wait_s, _CONNECT_TIMEOUT_MIN_S)
        try:
            channel = self._ensure_queue(timeout_s)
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
                self._doubt_queue()
            self._schedule_reconnect()
            if self._down_since is not None and time.monotonic() - self._down_since > _OUTAGE_S_MAX:
                raise
            return None
        return channel

    def attach(self, connection: AmqpChannel) -> None:
        """Start receiving results on a channel returned by `connect`."""
        self._channel = connection
        self._consumer_channel = connection
        self._is_consuming = True
        self._last_tag = 0
        self._unacked_count = 0
        self._received_at = time.monotonic()
        self._down_since = None
        self._connect_backoff.reset()
        self._process_events()
        if self.answered < self._requested:
            self._send_fence()

    def disconnect(self) -> None:
        """Stop receiving and schedule a reconnect. The wanted ids are kept."""
        if self._is_consuming:
            self._is_consuming = False
            self._schedule_reconnect()
        self._fences.clear()

    def close(self) -> None:
        """Delete the queue and close the connection. Idempotent; never raises."""
        channel = self._channel
        if self._was_declared and channel is not None and channel.is_open and not self.connection.is_blocked:
            # If the delete fails, the queue expires later. eventlet refuses to wait for the reply beside another waiter.
            with suppress(*STORE_ERRORS, RuntimeError):
                channel.call(methods.queue_delete(channel.number, self.queue), spec.Queue.DeleteOk, _CLOSE_S)

        self._is_consuming = False
        self._unacked_count = 0
        self._channel = None
        self.connection.close()

        self._declared_until = 0.0
        self._fences.clear()
        self._events.clear()
        self.cache.clear()
        self.answered = self._requested
        self._down_since = None
        self._reconnect_at = 0.0
        self._connect_backoff.reset()

    def _schedule_reconnect(self) -> None:
        now = time.monotonic()
        if self._down_since is None:
            self._down_since = now
        self._reconnect_at = now + self._connect_backoff.next_delay()
