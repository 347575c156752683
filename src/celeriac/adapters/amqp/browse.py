"""Browsing of RabbitMQ queues, which is only possible by fetching the messages and putting them back.

Fetched messages are invisible to other clients meanwhile, so a browser locks out other browsers and works quickly.
It uses a temporary channel, whose closure requeues everything, whatever went wrong.

A quorum queue counts each requeue, and deletes a message at a delivery limit that AMQP does not show. Its messages are
therefore put back as copies, at the end.

`QueueBrowser` reads in three ways. `waiting` lists the first tasks of a queue. A *visit* reads all dead letters of a
queue, and may remove some. To *rotate* a queue is to fetch its first message and put a copy back. The only purpose of
that is to make a quorum queue count as used, so that the policy ``expires`` does not delete it
(`consumer/keep_alive.py`).
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from hashlib import sha256

from msgspec import structs

from celeriac._core.model.errors import DecodeError, EncodeError
from celeriac._core.model.message import Routing
from celeriac.adapters.amqp import celery_delays, delays
from celeriac.adapters.amqp.client.channel import AmqpChannel, AmqpQueueCounts
from celeriac.adapters.amqp.client.errors import (
    ACCESS_REFUSED,
    NOT_FOUND,
    RESOURCE_LOCKED,
    ChannelRefused,
    is_deleted,
    is_queue_limit,
)
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Nacked, Outgoing, Unroutable
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.frames import GetOk
from celeriac.adapters.amqp.codec.properties import decode_properties
from celeriac.adapters.amqp.consumer.dispatch import history_after, hold_queue_owner
from celeriac.adapters.amqp.dead_letters import StoredDeadLetter, moved_copy, parse_dead_letter, revived_message
from celeriac.adapters.amqp.declare import Declarer
from celeriac.adapters.amqp.dedupe import alias_of, identify
from celeriac.adapters.amqp.header_limit import fit_headers
from celeriac.adapters.amqp.messages.tasks import DecodedDelivery, copy_properties, decode_message
from celeriac.adapters.amqp.topology import AmqpTopology, Route
from celeriac.adapters.base.errors import StoreUnavailable

_BATCH = 256
"""The number of messages requested in one write."""
_COPY_BATCH = 16
"""How many messages are replaced by copies at a time.

The server's channel withholds further acknowledgements while a quorum queue has 32 to process, and drops the withheld
ones when it closes. A batch is therefore smaller than that, and the confirm of its copies shows that the queue has
caught up with the acknowledgements before it.
"""
_CONFIRM_S = 20.0
"""The least time to wait for the confirms of copies. To give up leaves the originals beside the copies that were stored."""
_VISIT_S = 60.0
"""The time limit of one visit's reads, enough for about a million messages of a classic queue."""
LOCK_PREFIX = "celeriac.browse-lock."
_LOCK_S = 10.0
"""How long to wait for another client's visit, which a busy server may prolong. A dead client's lock is released by the
server. After the timeout both proceed, and each sees only the messages that the other does not hold.
"""
_LOCK_RETRY_S = 0.02
_DIGEST_CHARS = 24

_MakeCopy = Callable[[GetOk, str], Outgoing]
"""Builds the replacement of a message from the named queue. Raises EncodeError, DecodeError."""


class _Reader:
    """A temporary channel, and the messages of one queue that it holds."""

    def __init__(self, channel: AmqpChannel, queue: str) -> None:
        self.channel = channel
        self.queue = queue
        self.unacked: dict[int, GetOk] = {}
        """The messages that were fetched and not removed, by delivery tag."""

    def fetch(self, limit: int) -> list[GetOk]:
        """Fetch up to `limit` messages without acknowledging them."""
        request = (methods.basic_get(self.channel.number, self.queue), spec.Basic.GetOk)
        deliveries: list[GetOk] = []
        while limit > len(deliveries):
            # Even a request that finds nothing costs a quorum queue a write. Each reply says how many messages are
            # left, so the next batch asks for only one more than that. The first batch is a single request.
            ready_count = deliveries[-1].messages if deliveries else 0
            size = min(_BATCH, limit - len(deliveries), ready_count + 1)
            batch = [reply for reply in self.channel.calls([request] * size) if isinstance(reply, GetOk)]
            self.unacked.update((delivery.delivery_tag, delivery) for delivery in batch)
            deliveries += batch
            if len(batch) < size:
                break
        return deliveries

    def remove(self, tags: list[int]) -> None:
        """Acknowledge messages, and wait until the server's channel has taken that in."""
        self.channel.acknowledge(tags)
        for tag in tags:
            del self.unacked[tag]
        self.channel.sync()


class QueueBrowser:
    """Counting, listing and removal of queued messages for admin tools. Thread-safe; visits are serialized.

    Args:
        connection: The connection for browsing.
        publisher: Publishes revived and moved messages.
        topology: The topology of the publisher's connection.
    """

    def __init__(self, connection: SharedAmqpConnection, publisher: AmqpPublisher, topology: AmqpTopology) -> None:
        self._connection = connection
        self._publisher = publisher
        self._topology = topology
        self._browse_lock = threading.Lock()
        """Lets one thread of this process read at a time. `_browse_exclusively` keeps other processes out."""
        self._is_exiting = False
        self._count_lock = threading.Lock()
        """Protects the declarer and the two sets below."""
        self._declarer = Declarer(connection)
        self._existing: set[str] = set()
        """Queues that existed when they were last counted."""
        self._missing: set[str] = set()
        """Queues that did not exist then. A queue on a lost server of the cluster is in neither set."""

    # ---------------------------------------------------------------- counting

    def counts(self, names: Iterable[str]) -> Mapping[str, AmqpQueueCounts]:
        """Return the message and consumer counts of the existing queues among `names`.

        Raises StoreUnavailable, StoreMisconfigured.
        """
        with self._count_lock:
            wanted = list(dict.fromkeys(names))
            found: dict[str, AmqpQueueCounts] = {}
            # The queues that existed last time are counted in one round trip. If one of them has been deleted since,
            # the server refuses the request, and the loop below counts them one by one.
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

    def last_missing(self, names: Iterable[str]) -> set[str]:
        """Return those of `names` that did not exist when they were last counted."""
        with self._count_lock:
            return self._missing.intersection(names)

    def _count(self, names: Sequence[str]) -> dict[str, AmqpQueueCounts]:
        return dict(zip(names, self._declarer.counts(names), strict=True))

    def _count_if_exists(self, name: str) -> dict[str, AmqpQueueCounts]:
        self._missing.discard(name)
        try:
            return self._count([name])
        except ChannelRefused as refused:
            if refused.code not in (NOT_FOUND, RESOURCE_LOCKED):
                raise
            if is_deleted(refused):
                self._missing.add(name)
            return {}

    # ---------------------------------------------------------------- browsing

    def needs_copies(self, queue: str) -> bool:
        """Return whether a queue exists and may have a delivery limit. Raises as `counts`."""
        if queue not in self.counts([queue]):
            return False
        with self._count_lock:
            return not self._declarer.is_classic(queue)

    def waiting(self, queue: str, limit: int) -> list[DecodedDelivery]:
        """Return the first `limit` messages of a queue in delivery order. If it `needs_copies`, they go to its end."""
        make_copy = _task_copy if self.needs_copies(queue) else None
        try:
            with self._browse_lock, self._browse_exclusively(queue), self._reading(queue, make_copy) as reader:
                deliveries = reader.fetch(limit)
        except ChannelRefused as refused:
            if refused.code != NOT_FOUND:
                raise
            return []
        return [decode_message(delivery.header, delivery.body, queue) for delivery in deliveries]

    def visit(self, queue_name: str, wanted: Callable[[StoredDeadLetter], bool], *, revive: bool = False) -> int:
        """Call `wanted` for each dead letter in a queue, oldest first, and remove those for which it returns True.

        With `revive`, removed messages return to their task queues. Returns the number removed. Raises
        StoreUnavailable, StoreRejected, StoreMisconfigured.
        """
        if queue_name not in self.counts([queue_name]):
            return 0

        make_copy = _dead_letter_copy if self.needs_copies(queue_name) else None
        removed_count = 0
        deadline = time.monotonic() + _VISIT_S
        with self._browse_lock, self._browse_exclusively(queue_name), self._reading(queue_name, make_copy) as reader:
            # Fetch until the queue is empty, because the server's counts may lag behind recent requeues.
            while time.monotonic() < deadline and not self._is_exiting:
                letters = {
                    delivery.delivery_tag: parse_dead_letter(delivery.header, delivery.body, queue_name)
                    for delivery in reader.fetch(_BATCH)
                }
                selection = {tag: letter for tag, letter in letters.items() if wanted(letter)}
                if revive:
                    removed_count += self._revive(selection, reader)
                else:
                    reader.remove(list(selection))
                    removed_count += len(selection)

                if len(letters) < _BATCH:
                    break

            if removed_count:
                reader.fetch(1)  # its reply shows that the queue has caught up; see `_COPY_BATCH`
        return removed_count

    def rotate_tasks(self, queue: str) -> None:
        """Replace the first task by a copy at the end."""
        self._rotate(queue, _task_copy)

    def rotate_dead_letters(self, queue_name: str) -> None:
        """Like `rotate_tasks`, for a dead-letter queue."""
        with self._browse_exclusively(queue_name):
            self._rotate(queue_name, _dead_letter_copy)

    def rotate_delayed(self, queue_name: str) -> None:
        """Replace the first task of a delay queue by a copy that waits for the remaining time."""
        self._rotate(queue_name, _delayed_copy)

    def _rotate(self, queue: str, make_copy: _MakeCopy) -> None:
        with self._browse_lock, self._reading(queue, make_copy) as reader:
            reader.fetch(1)

    @contextmanager
    def _reading(self, queue: str, make_copy: _MakeCopy | None) -> Iterator[_Reader]:
        """Yield a reader, and put back the messages that it still holds in the end. The caller holds `_browse_lock`.

        Without `make_copy`, the server requeues them. With it, they are replaced by copies at the end of the queue, and
        only those that cannot be copied are requeued.

        Closing the channel requeues them, and a classic queue has them back before the server replies. After a
        ``basic.nack`` it would take them back in the background, in a time that grows with the square of their number.
        """
        with closing(self._connection.open_channel()) as channel:
            reader = _Reader(channel, queue)
            with nullcontext() if make_copy is None else self._copying_back(reader, make_copy):
                yield reader

    @contextmanager
    def _copying_back(self, reader: _Reader, make_copy: _MakeCopy) -> Iterator[None]:
        """Enclose reads, and replace the messages by copies, also after an error. Those that cannot be copied stay held."""
        if self._is_exiting:
            raise StoreUnavailable(f"queue {reader.queue} is not read, because the program is exiting")
        # During an alarm, or without the permission to publish, no copy could be stored. The probe raises in both
        # cases, before anything is read.
        self._publisher.probe()
        # `finalize` also runs when the interpreter exits, which would otherwise end a daemon thread in mid-read.
        exit_hook = weakref.finalize(self, self._finish_before_exit, os.getpid())
        try:
            yield
        finally:
            try:
                self._copy_back(reader, make_copy)
            finally:
                exit_hook.detach()

    def _copy_back(self, reader: _Reader, make_copy: _MakeCopy) -> None:
        deliveries = list(reader.unacked.values())
        for start in range(0, len(deliveries), _COPY_BATCH):
            if not reader.channel.is_open:
                return  # the server has requeued the originals
            copies: dict[int, Outgoing] = {}
            for delivery in deliveries[start : start + _COPY_BATCH]:
                with suppress(EncodeError, DecodeError):  # a malformed message can only be requeued
                    copies[delivery.delivery_tag] = make_copy(delivery, reader.queue)
            with suppress(Nacked):  # if the queue is full and refuses a copy, the original is requeued too
                self._replace(copies, reader)

    def _finish_before_exit(self, pid: int) -> None:
        """Let a daemon thread, such as the one that explains a timeout, put back what it has read."""
        self._is_exiting = True
        if pid == os.getpid() and self._browse_lock.acquire(timeout=_LOCK_S):
            self._browse_lock.release()

    def _revive(self, letters: Mapping[int, StoredDeadLetter], reader: _Reader) -> int:
        if not letters:
            return 0

        self._topology.declare_for_publishing(sorted({letter.queue for letter in letters.values()}))
        # Copies that are written during an alarm are stored when it ends, long after their originals have gone back.
        self._publisher.probe()
        try:
            return self._replace(_revived_copies(letters), reader)
        except StoreUnavailable as exc:
            is_in_doubt = exc.maybe_sent and not isinstance(exc, Nacked) and letters.keys() <= reader.unacked.keys()
            if not is_in_doubt or not reader.channel.is_open:
                raise

        # The copies may be stored. If the originals went back, nothing would show that when they are revived again.
        return self._replace(_revived_copies(letters, are_repeats=True), reader)

    def _replace(self, copies: Mapping[int, Outgoing], reader: _Reader) -> int:
        """Publish copies, given by their originals' tags. Remove the originals of those stored, and return their number."""
        if not copies:
            return 0

        messages = [fit_headers(copy, self._connection.frame_max) for copy in copies.values()]
        timeout_s = max(_CONFIRM_S, self._publisher.connection.timeouts.reply_timeout_s(time.monotonic()))
        try:
            self._publisher.publish(messages, timeout_s)
        except (Unroutable, Nacked) as exc:
            reader.remove([tag for at, tag in enumerate(copies) if at not in exc.unsent])
            if isinstance(exc, Nacked):
                raise
            # The destination queue was just deleted.
            self._topology.forget({messages[at].routing_key for at in exc.unsent})
            return len(copies) - len(exc.unsent)

        reader.remove(list(copies))
        return len(copies)

    @contextmanager
    def _browse_exclusively(self, queue_name: str) -> Iterator[None]:
        """Lock out other browsers by declaring an exclusive queue.

        The caller goes on without the lock if the server has no room for that queue, if this user may not declare it,
        or if another browser still has it after `_LOCK_S`.
        """
        digest = sha256(queue_name.encode()).hexdigest()[:_DIGEST_CHARS]
        lock = LOCK_PREFIX + digest
        until = time.monotonic() + _LOCK_S

        channel = self._connection.open_channel()
        try:
            while True:
                try:
                    ask = methods.queue_declare(channel.number, lock, durable=False, exclusive=True, auto_delete=True)
                    channel.call(ask, spec.Queue.DeclareOk)
                    break
                except ChannelRefused as refused:
                    if is_queue_limit(refused) or refused.code == ACCESS_REFUSED:
                        break
                    if refused.code != RESOURCE_LOCKED:
                        raise
                    # The refusal has closed the channel.
                    channel = self._connection.open_channel()
                    if time.monotonic() >= until:
                        break
                    time.sleep(_LOCK_RETRY_S)
            yield
        finally:
            if channel.is_open:
                channel.send(methods.queue_delete(channel.number, lock, nowait=True))
                channel.close()


def _revived_copies(letters: Mapping[int, StoredDeadLetter], *, are_repeats: bool = False) -> dict[int, Outgoing]:
    copies: dict[int, Outgoing] = {}
    for tag, letter in letters.items():
        # What no worker could decode stays where it can be listed and dropped.
        with suppress(EncodeError, DecodeError):
            copies[tag] = revived_message(letter, is_repeat=are_repeats)
    return copies


def _task_copy(delivery: GetOk, queue: str) -> Outgoing:
    """Build a copy of a waiting task. It keeps the sender's routing, and the signs that it may have run.

    The server's delivery count starts at 0 for the copy, so it is added to the delivery marks. A task that was
    delivered before is marked as maybe started. The copy id is an alias of the original's, so that the detection of
    duplicates treats both as the same copy.
    """
    _, marks, death_queues, delivery_count = decode_message(delivery.header, delivery.body, queue)
    was_in_hold_queue = hold_queue_owner(death_queues) is not None
    marks = structs.replace(
        marks,
        copy=alias_of(identify(marks.copy)),
        attempts=marks.attempts + delivery_count,
        maybe_started=marks.maybe_started or delivery_count > 0,
        history=history_after(marks, was_in_hold_queue=was_in_hold_queue, returns=delivery_count),
    )
    routing = None
    if delivery.exchange and not delivery.exchange.startswith(celery_delays.PREFIX):
        routing = Routing(delivery.exchange, delivery.routing_key)
    return Outgoing("", queue, copy_properties(delivery.header, marks, routing=routing), delivery.body)


def _dead_letter_copy(delivery: GetOk, queue_name: str) -> Outgoing:
    return moved_copy(delivery.header, delivery.body, queue_name)


def _delayed_copy(delivery: GetOk, queue_name: str) -> Outgoing:
    """Build a copy that waits for the remaining time in the same delay queues, Celeriac's or Celery's."""
    message, marks, _, _ = decode_message(delivery.header, delivery.body, queue_name)
    if message.eta_at is None:
        raise DecodeError(f"delayed message {message.id} has no eta")
    # The copy waits for at least a second, so that it passes through a delay queue. A crash may leave both the copy and
    # the original, and a worker checks a new message for duplicates only if it has passed through another queue.
    left_s = max(1.0, message.eta_at - time.time())
    properties = copy_properties(delivery.header, marks)
    _, sent = decode_properties(delivery.header)
    queue = sent.table().get(delays.QUEUE_HEADER)
    if queue_name in delays.QUEUES and isinstance(queue, str):
        return Route("", queue, delay_s=int(left_s)).address(properties, delivery.body)
    routing_key = celery_delays.with_delay(delivery.routing_key, left_s)
    return Outgoing(celery_delays.entry_exchange(left_s), routing_key, properties, delivery.body)
