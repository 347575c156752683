"""Browsing of RabbitMQ queues, which is only possible by fetching the messages and requeueing them.

Fetched messages are invisible to other clients meanwhile, so a browser locks out other browsers and works quickly.
It uses a temporary channel, whose closure requeues everything, whatever went wrong.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from hashlib import sha256

from msgspec import structs

from celeriac.adapters.amqp import celery_delays, delays
from celeriac.adapters.amqp.client.channel import AmqpChannel
from celeriac.adapters.amqp.client.errors import NOT_FOUND, RESOURCE_LOCKED, ChannelRefused, is_queue_limit
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Outgoing, Unroutable
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec import methods, replies
from celeriac.adapters.amqp.codec.frames import GetOk
from celeriac.adapters.amqp.codec.properties import decode_properties
from celeriac.adapters.amqp.codec.replies import DeclareOk
from celeriac.adapters.amqp.consumer.dispatch import DELIVERY_COUNT_LIMIT
from celeriac.adapters.amqp.dead_letters import StoredDeadLetter, moved_copy, parse_dead_letter, revived_message
from celeriac.adapters.amqp.declare import Declarer
from celeriac.adapters.amqp.dedupe import unclaimed_copy
from celeriac.adapters.amqp.header_limit import fit_headers
from celeriac.adapters.amqp.messages.tasks import DecodedDelivery, copy_properties, decode_message
from celeriac.adapters.amqp.topology import AmqpTopology, Route
from celeriac.model.errors import DecodeError, EncodeError

_BATCH = 256
"""The number of messages requested in one write."""
_VISIT_S = 60.0
"""The time limit of one visit, enough for about a million messages."""
LOCK_PREFIX = "celeriac.browse-lock."
_LOCK_S = 10.0
"""How long to wait for another client's visit, which a busy server may prolong. A dead client's lock is released by the
server. After the timeout both proceed, and each sees only the messages that the other does not hold.
"""
_LOCK_RETRY_S = 0.02
_DIGEST_CHARS = 24


class QueueBrowser:
    """Counting, listing and removal of queued messages for admin tools. Thread-safe; visits are serialized.

    Args:
        connection: The connection for browsing.
        publisher: Publishes revived and moved messages.
        topology: The topology of the publisher's connection.
        keep_s: The retention of dead letters in seconds, or None for no limit.
    """

    def __init__(
        self, connection: SharedAmqpConnection, publisher: AmqpPublisher, topology: AmqpTopology, keep_s: float | None
    ) -> None:
        self._connection = connection
        self._publisher = publisher
        self._topology = topology
        self._keep_s = keep_s
        self._browse_lock = threading.Lock()
        self._count_lock = threading.Lock()
        self._declarer = Declarer(connection)
        self._existing: set[str] = set()
        """Queues that existed when they were last counted."""

    # ---------------------------------------------------------------- counting

    def counts(self, names: Iterable[str]) -> Mapping[str, DeclareOk]:
        """Return the message and consumer counts of the existing queues among `names`.

        Raises StoreUnavailable, StoreMisconfigured.
        """
        with self._count_lock:
            wanted = list(dict.fromkeys(names))
            found: dict[str, DeclareOk] = {}
            known = [name for name in wanted if name in self._existing]
            try:
                found = self._count(known)
            except ChannelRefused:
                self._existing.difference_update(known)
            # A missing queue closes the channel, so unknown queues are checked one at a time.
            for name in wanted:
                if name not in found:
                    found.update(self._count_if_exists(name))
            self._existing.update(found)
            return found

    def _count(self, names: Sequence[str]) -> dict[str, DeclareOk]:
        return dict(zip(names, self._declarer.counts(names), strict=True))

    def _count_if_exists(self, name: str) -> dict[str, DeclareOk]:
        try:
            return self._count([name])
        except ChannelRefused as refused:
            if refused.code not in (NOT_FOUND, RESOURCE_LOCKED):
                raise
            return {}

    # ---------------------------------------------------------------- browsing

    def waiting(self, queue: str, limit: int) -> list[DecodedDelivery]:
        """Return the first `limit` messages of a queue in delivery order, without removing them."""
        with self._browse_lock, closing(self._connection.open_channel()) as channel:
            try:
                found = _get_messages(channel, queue, limit)
            except ChannelRefused as refused:
                if refused.code != NOT_FOUND:
                    raise
                return []
            seen = [(one, decode_message(one.header, one.body, queue)) for one in found]
            near_limit = [(one, each) for one, each in seen if each.delivery_count >= DELIVERY_COUNT_LIMIT]
            self._send([(one.delivery_tag, _requeued_copy(one, each, queue)) for one, each in near_limit], channel)
            _requeue_all(channel)
            return [each for _, each in seen]

    def visit(self, queue_name: str, wanted: Callable[[StoredDeadLetter], bool], *, revive: bool = False) -> int:
        """Call `wanted` for each dead letter in a queue, oldest first, and remove those for which it returns True.

        With `revive`, removed messages return to their task queues. Returns the number removed. Raises
        StoreUnavailable, StoreRejected, StoreMisconfigured.
        """
        gone = 0
        deadline = time.monotonic() + _VISIT_S
        near_limit: list[tuple[int, StoredDeadLetter]] = []
        with (
            self._browse_lock,
            closing(self._connection.open_channel()) as channel,
            self._browse_exclusively(queue_name) as is_there,
        ):
            while is_there and time.monotonic() < deadline:
                # Fetch until the queue is empty, because the server's counts may lag behind recent requeues.
                got = _get_messages(channel, queue_name, _BATCH)
                found = [(one.delivery_tag, parse_dead_letter(one.header, one.body, queue_name)) for one in got]
                chosen = [(tag, letter) for tag, letter in found if wanted(letter)]
                if revive:
                    gone += self._revive(chosen, channel)
                else:
                    channel.acknowledge(tag for tag, _ in chosen)
                    gone += len(chosen)
                left = {tag for tag, _ in found} - {tag for tag, _ in chosen}
                near_limit += [
                    (tag, letter)
                    for tag, letter in found
                    if tag in left and letter.delivery_count >= DELIVERY_COUNT_LIMIT
                ]
                if len(got) < _BATCH:
                    break
            self._send([(tag, moved_copy(letter, queue_name, self._keep_s)) for tag, letter in near_limit], channel)
            _requeue_all(channel)
        return gone

    def rotate_tasks(self, queue: str) -> None:
        """Replace the first task by a copy at the end. Unlike a requeue, this counts toward no delivery limit."""
        with closing(self._connection.open_channel()) as channel:
            for got in _get_messages(channel, queue, 1):
                copy = _requeued_copy(got, decode_message(got.header, got.body, queue), queue)
                self._send([(got.delivery_tag, copy)], channel)

    def rotate_dead_letters(self, queue_name: str) -> None:
        """Like `rotate_tasks`, for a dead-letter queue."""
        with self._browse_exclusively(queue_name), closing(self._connection.open_channel()) as channel:
            for got in _get_messages(channel, queue_name, 1):
                copy = moved_copy(parse_dead_letter(got.header, got.body, queue_name), queue_name, self._keep_s)
                self._send([(got.delivery_tag, copy)], channel)

    def rotate_delayed(self, queue_name: str) -> None:
        """Replace the first task of a delay queue by a copy that waits for the remaining time."""
        with closing(self._connection.open_channel()) as channel:
            for got in _get_messages(channel, queue_name, 1):
                message, marks, _, _ = decode_message(got.header, got.body, queue_name)
                if message.eta_at is not None:
                    copy = _delayed_copy(got, copy_properties(got.header, marks), message.eta_at - time.time())
                    self._send([(got.delivery_tag, copy)], channel)

    def _revive(self, chosen: Sequence[tuple[int, StoredDeadLetter]], channel: AmqpChannel) -> int:
        if not chosen:
            return 0
        self._topology.declare_for_publishing(sorted({letter.queue for _, letter in chosen}))
        copies: list[tuple[int, Outgoing]] = []
        for tag, letter in chosen:
            try:
                copies.append((tag, revived_message(letter)))
            except (EncodeError, DecodeError):
                # No worker could decode it. Leave it where it can be listed and dropped.
                continue
        return self._send(copies, channel)

    def _send(self, copies: Sequence[tuple[int, Outgoing]], channel: AmqpChannel) -> int:
        """Publish copies, acknowledge their originals and return how many were published."""
        if not copies:
            return 0
        sent = list(copies)
        messages = [outgoing for _, outgoing in copies]
        try:
            self._publisher.publish([fit_headers(outgoing, self._connection.frame_max) for outgoing in messages])
        except Unroutable as exc:
            # The destination queue was just deleted.
            sent = [each for at, each in enumerate(copies) if at not in exc.unsent]
            self._topology.forget({messages[at].routing_key for at in exc.unsent})
        channel.acknowledge(tag for tag, _ in sent)
        return len(sent)

    @contextmanager
    def _browse_exclusively(self, queue_name: str) -> Iterator[bool]:
        """Lock out other browsers by declaring an exclusive queue, and yield whether the browsed queue exists."""
        if queue_name not in self.counts([queue_name]):
            yield False
            return
        digest = sha256(queue_name.encode()).hexdigest()[:_DIGEST_CHARS]
        lock = LOCK_PREFIX + digest
        until = time.monotonic() + _LOCK_S
        channel = self._connection.open_channel()
        try:
            while True:
                try:
                    ask = methods.queue_declare(channel.number, lock, durable=False, exclusive=True, auto_delete=True)
                    channel.call(ask, replies.QUEUE_DECLARE_OK)
                    break
                except ChannelRefused as refused:
                    if is_queue_limit(refused):
                        break
                    if refused.code != RESOURCE_LOCKED:
                        raise
                    channel = self._connection.open_channel()
                    if time.monotonic() >= until:
                        break
                    time.sleep(_LOCK_RETRY_S)
            yield True
        finally:
            if channel.is_open:
                channel.send(methods.queue_delete(channel.number, lock, nowait=True))
                channel.close()


def _get_messages(channel: AmqpChannel, queue: str, limit: int) -> list[GetOk]:
    """Fetch up to `limit` messages without acknowledging them."""
    found: list[GetOk] = []
    while limit > len(found):
        size = min(_BATCH, limit - len(found))
        get = (methods.basic_get(channel.number, queue), replies.BASIC_GET_OK)
        got = [reply for reply in channel.calls([get] * size) if isinstance(reply, GetOk)]
        found += got
        if len(got) < size:
            break
    return found


def _requeued_copy(got: GetOk, arrival: DecodedDelivery, queue: str) -> Outgoing:
    """Build a copy of a waiting message for the end of its queue."""
    marks = structs.replace(arrival.marks, copy=unclaimed_copy(arrival.marks.copy))
    return Outgoing("", queue, copy_properties(got.header, marks), got.body)


def _delayed_copy(delivery: GetOk, properties: bytes, left_s: float) -> Outgoing:
    """Build a copy that waits for `left_s` in the same delay queues, Celeriac's or Celery's."""
    _, sent = decode_properties(delivery.header)
    queue = sent.table().get(delays.QUEUE_HEADER)
    if delivery.exchange.startswith(delays.PREFIX) and isinstance(queue, str):
        return Route("", queue, delay_s=max(0, int(left_s))).address(properties, delivery.body)
    routing_key = celery_delays.with_delay(delivery.routing_key, left_s)
    return Outgoing(celery_delays.entry_exchange(left_s), routing_key, properties, delivery.body)


def _requeue_all(channel: AmqpChannel) -> None:
    """Requeue all unacknowledged messages of the channel and wait until the server has done so."""
    channel.send(methods.basic_nack(channel.number, 0, True))
    channel.sync()
