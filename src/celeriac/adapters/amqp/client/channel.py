"""AMQP channels: independent streams of methods and replies on a shared connection."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, Protocol, TypeVar

from celeriac.adapters.amqp.client.errors import AmqpError, connection_error, copy_error
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.frames import BasicReturn, Deliver, Event, GetOk, Method, PublisherConfirm
from celeriac.adapters.amqp.codec.publishing import publish_frames
from celeriac.adapters.amqp.codec.replies import Kind, Reply, as_text, kind_of, read_method

log = logging.getLogger("celeriac.amqp")

_R = TypeVar("_R", bound=Reply)


class ChannelEnded(NamedTuple):
    """The last event of a channel: the server closed it, or the connection was lost."""

    channel: int
    error: AmqpError


MethodReply = Method | GetOk
ChannelEvent = Deliver | BasicReturn | PublisherConfirm | Method | ChannelEnded
"""An unsolicited event for a channel's opener. A `Method` here matches no pending reply, e.g. a consumer cancellation.
"""
OnEvent = Callable[[ChannelEvent], None]
MethodCall = tuple[bytes, Kind]
"""The frames of a request, and the class of the expected reply."""


def ignore_event(event: ChannelEvent) -> None:
    """Ignore an event on a channel that consumes nothing. Its opener notices a closure at the next use."""


def log_unexpected(peer: str, channel: int, method: MethodReply) -> None:
    """Warn of a method from the server that answers no request."""
    if isinstance(method, GetOk):
        ids = (60, 71)  # basic.get-ok
    else:
        ids = (method.class_id, method.method_id)

    text = "%s sent the AMQP method %d.%d on channel %d, which answers no request"
    log.warning(text, peer, *ids, channel, extra={"action": "amqp_unexpected_frame"})


def parse_reply(reply: MethodReply, kind: type[_R]) -> _R:
    """Return the arguments of a reply that `AmqpChannel.call` has matched to its request."""
    assert isinstance(reply, Method), reply
    parsed = read_method(reply)
    assert isinstance(parsed, kind), parsed
    return parsed


class AmqpQueueCounts(NamedTuple):
    """The numbers of a queue's ready messages and of its consumers."""

    queue: str
    messages: int
    consumers: int


def parse_counts(reply: MethodReply) -> AmqpQueueCounts:
    """Return the counts in the reply to queue.declare."""
    declared = parse_reply(reply, spec.Queue.DeclareOk)
    return AmqpQueueCounts(as_text(declared.queue), declared.message_count or 0, declared.consumer_count or 0)


class PendingReply:
    """A reply that a thread is waiting for."""

    __slots__ = ("created_at", "done", "error", "expects", "reply", "wake")

    def __init__(self, expects: Kind | None = None) -> None:
        self.expects = expects
        self.created_at = time.monotonic()
        self.done = False
        self.reply: MethodReply | None = None
        self.error: AmqpError | None = None
        self.wake: Callable[[], None] | None = None
        """The callback that wakes the thread sleeping on this reply, if any."""

    def resolve(self, reply: MethodReply | None = None, error: AmqpError | None = None) -> None:
        """Store the reply, or the error that prevents it, and wake the waiting thread."""
        self.reply = reply
        self.error = error
        self.done = True
        wake = self.wake
        if wake is not None:
            wake()


class ChannelConnection(Protocol):
    """The part of the connection that its channels use."""

    peer: str
    frame_max: int

    def exchange(
        self, channel: AmqpChannel, requests: Sequence[MethodCall], timeout_s: float | None = None, last: bool = False
    ) -> list[MethodReply]:
        """See `AmqpChannel.calls`. With `last`, nothing more can be sent on the channel afterwards."""
        ...

    def send(
        self, channel: AmqpChannel, frames: bytes, timeout_s: float | None = None, answers: Sequence[PendingReply] = ()
    ) -> None:
        """See `AmqpChannel.send`."""
        ...

    def close_channel(self, channel: AmqpChannel) -> None:
        """See `AmqpChannel.close`."""
        ...


class AmqpChannel:
    """A channel created by `SharedAmqpConnection.open_channel`. Thread-safe. A closed channel is never reopened."""

    def __init__(self, connection: ChannelConnection, number: int, epoch: int, on_event: OnEvent) -> None:
        self.connection = connection
        self.number = number
        self.epoch = epoch
        """The connection's epoch when the channel was opened. The epoch is a number that grows with each reconnect."""
        self.is_open = True
        self.error: AmqpError | None = None
        """The error that closed the channel, unless its opener closed it."""
        self.awaited: deque[PendingReply] = deque()
        """Pending replies, oldest first. Changed under the connection's write lock, and by the reading thread."""
        self.write_count = 0
        """The number of complete writes, which tells an interrupted sender whether its frames have left."""
        self.on_event = on_event

    def call(self, frames: bytes, expects: Kind, timeout_s: float | None = None) -> MethodReply:
        """Send one method and return its reply. For basic.get, that is a `GetOk` or the method get-empty.

        Raises:
            StoreUnavailable: The connection failed or the reply timed out.
            StoreRejected: The server refused the method and closed the channel.
            StoreMisconfigured: Likewise, because of permissions or settings.
        """
        return self.calls(((frames, expects),), timeout_s)[0]

    def calls(self, requests: Sequence[MethodCall], timeout_s: float | None = None) -> list[MethodReply]:
        """Send several methods in one write and return their replies in order.

        Raises as `call` for the first method that fails; earlier methods were executed and later ones were not. Each
        reply gets the default timeout, unless `timeout_s` is given, which then covers all of them.
        """
        return self.connection.exchange(self, requests, timeout_s)

    def send(self, frames: bytes, timeout_s: float | None = None, answers: Sequence[PendingReply] = ()) -> None:
        """Write frames without waiting. May be called from `on_event`.

        If the server replies to these frames, `answers` must have a `PendingReply` for each reply, even if no thread
        waits for it. Otherwise the reply could be taken for that of a later request, or be logged as unexpected.

        Raises StoreUnavailable, or the error that closed the channel.
        """
        self.connection.send(self, frames, timeout_s, answers)

    def publish(
        self,
        exchange: str,
        routing_key: str,
        properties: bytes,
        body: bytes,
        *,
        mandatory: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        """Write one message without waiting for a confirm, which `AmqpPublisher` would do. Raises as `send`."""
        frames = publish_frames(
            self.number,
            exchange,
            routing_key,
            properties,
            body,
            frame_max=self.connection.frame_max,
            mandatory=mandatory,
        )
        self.send(frames, timeout_s)

    def acknowledge(self, tags: Iterable[int]) -> None:
        """Acknowledge each of these delivery tags in one write. Raises as `send`."""
        if frames := b"".join(methods.basic_ack(self.number, tag) for tag in tags):
            self.send(frames)

    def queue_counts(self, names: Sequence[str], timeout_s: float | None = None) -> list[AmqpQueueCounts]:
        """Return the message and consumer counts of each queue. Raises as `calls`, also for a missing queue."""
        requests = [(methods.queue_declare_passive(self.number, name), spec.Queue.DeclareOk) for name in names]
        return [parse_counts(reply) for reply in self.calls(requests, timeout_s)]

    def sync(self, timeout_s: float | None = None) -> None:
        """Wait until the server has processed everything sent so far. Raises as `call`.

        AMQP has no ping, so this sends basic.qos and waits for the reply. As a side effect, consumers that start later
        on this channel have no prefetch limit, unless another basic.qos precedes them.
        """
        self.call(methods.basic_qos(self.number, 0), spec.Basic.QosOk, timeout_s)

    def close(self) -> None:
        """Close the channel, which requeues its unacknowledged deliveries. Idempotent; errors are ignored."""
        self.connection.close_channel(self)

    def is_stalled(self, timeout_s: float) -> bool:
        """Return whether a request has gone unanswered for `timeout_s` seconds."""
        try:
            oldest = self.awaited[0]
        except IndexError:  # the reading thread may remove it at any time
            return False
        return time.monotonic() - oldest.created_at > timeout_s

    def closed_error(self) -> AmqpError:
        """Return the exception to raise for using the closed channel."""
        if self.error is not None:
            return copy_error(self.error)
        return connection_error(f"a channel to {self.connection.peer} is closed", maybe_done=False)

    # ---------------------------------------------------------------- called on the reading thread

    def receive(self, event: Event) -> bool:
        """Pass an event to its pending reply or to the opener. Return True if it went to the opener."""
        if isinstance(event, (Method, GetOk)):
            kind = spec.Basic.GetOk if isinstance(event, GetOk) else kind_of(event)
            # A basic.get awaits GetOk, and GetEmpty answers it too.
            awaited_kind = spec.Basic.GetOk if kind is spec.Basic.GetEmpty else kind
            pending = self._pop_awaited(awaited_kind)
            if pending is not None:
                pending.resolve(event)
                return False

            if kind is not spec.Basic.Cancel:
                log_unexpected(self.connection.peer, self.number, event)
            if isinstance(event, GetOk):
                # Requeue the message, or it would stay unacknowledged on this channel.
                self.send(methods.basic_nack(self.number, event.delivery_tag, requeue=True))
                return False

        self.on_event(event)  # type: ignore[arg-type]  # heartbeats only arrive on channel 0
        return True

    def _pop_awaited(self, kind: Kind | None) -> PendingReply | None:
        """Remove and return the oldest request that expects this kind of reply.

        The oldest request of all may be the wrong one, because replies of different kinds can overtake each other. In
        RabbitMQ, for example, qos-ok comes from the channel's process, and consume-ok from the queue's.
        """
        # By position, because other threads append meanwhile.
        for position in range(len(self.awaited)):
            pending = self.awaited[position]
            if pending.expects == kind:
                del self.awaited[position]
                return pending
        return None

    def end(self, error: AmqpError) -> None:
        """Mark the channel as closed, fail its pending replies and notify its opener."""
        self.is_open = False
        self.error = error
        while self.awaited:
            self.awaited.popleft().resolve(error=error)
        self.on_event(ChannelEnded(self.number, error))
