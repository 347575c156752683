"""Consumers of messages that are not tasks.

With the bootstep `ConsumerStep`, an application lets a worker read queues that hold messages of its own format. Celery
does that through its messaging library kombu, whose interface the classes here imitate.

Each consumer has a broker connection and a thread of its own, which claims messages and renews their lease. The
callbacks run on the thread for user code. A message that is not acknowledged is delivered again when the worker ends.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

from celeriac._core.logs.errors import log_server_error
from celeriac._core.model.errors import CeleriacError, DecodeError
from celeriac._core.model.message import Ack, Bury, Delivery, Message, Receipt, Requeue, Settlement, Verdict, routing_of
from celeriac._core.model.ports import Broker
from celeriac._core.model.stores.entities import queue_of
from celeriac._core.runtime.throttle import LogOnce
from celeriac._core.wire.headers import decode_mapping
from celeriac._core.wire.serialization.serializers import load_body
from celeriac.worker.bootsteps.blueprint import StartStopStep

log = logging.getLogger("celeriac.worker")

_BATCH_MAX = 16
"""The most messages that wait for their callbacks. The rest stay in the broker for other workers."""
_WAIT_S = 0.5
_JOIN_S = 2.0
_RENEWALS_PER_LEASE = 3
_REASON_CHARS_MAX = 1000


def mapping_of(encoded: bytes) -> dict[str, Any]:
    """Decode a message's headers or properties. Return an empty dict if they are unreadable."""
    try:
        return dict(decode_mapping("headers", encoded)) if encoded else {}
    except DecodeError:
        return {}


class ReceivedMessage:
    """A message as callbacks and signal receivers get it, with the attributes of kombu's message.

    Args:
        delivery: The claimed message.
        accept: The serializers that `decode` may use.
        settle: Commits a verdict. None for a message that the worker settles itself.
    """

    def __init__(
        self, delivery: Delivery, accept: Collection[str], settle: Callable[[Verdict], object] | None = None
    ) -> None:
        message = delivery.message
        self._message: Message = message
        self._accept = accept
        self._settle = settle

        self.body = message.body
        self.content_type = message.content_type
        self.content_encoding = message.content_encoding
        self.delivery_tag = delivery.receipt.key
        self.delivery_info: Mapping[str, Any] = {
            **routing_of(message)._asdict(),
            "priority": message.priority,
            "redelivered": delivery.redelivered,
        }
        self.acknowledged = settle is None
        """Whether the message has been acknowledged, rejected or requeued."""

    @cached_property
    def headers(self) -> dict[str, Any]:
        """The message's headers."""
        return mapping_of(self._message.headers)

    @cached_property
    def properties(self) -> dict[str, Any]:
        """The message's properties, including ``correlation_id`` and ``reply_to``."""
        message = self._message
        return {"correlation_id": message.id, "reply_to": message.reply_to, **mapping_of(message.properties)}

    @cached_property
    def payload(self) -> Any:
        """The decoded body. Raises `DecodeError` if it is malformed or its serializer is not accepted."""
        compression = self.headers.get("compression")
        return load_body(self.body, self.content_type, self.content_encoding, compression, self._accept)

    def decode(self) -> Any:
        """Return `payload`."""
        return self.payload

    def ack(self) -> None:
        """Remove the message from the broker. Like `reject` and `requeue`, it does nothing if the message is settled."""
        self.settle(Ack())

    def reject(self, requeue: bool = False) -> None:
        """Move the message to the dead letters or, with `requeue`, back to its queue."""
        self.settle(Requeue() if requeue else Bury("rejected by its consumer", by_task=True))

    def requeue(self) -> None:
        """Return the message to its queue."""
        self.settle(Requeue())

    def settle(self, verdict: Verdict) -> None:
        """Commit a verdict, unless the message has one already."""
        if self._settle is not None and not self.acknowledged:
            self.acknowledged = True
            self._settle(verdict)


class MessageConsumer:
    """The queues to consume from and the functions to call. A ``kombu.Consumer`` can be used in its place.

    Args:
        channel: The argument of `ConsumerStep.get_consumers`.
        queues: `Queue` objects or queue names.
        callbacks: Called with the decoded body and the `ReceivedMessage`. One of them must acknowledge it.
        on_message: Called with the `ReceivedMessage` in place of `callbacks`. The body is not decoded.
        on_decode_error: Called with the message and the exception if the body cannot be decoded.
        accept: The serializers to accept. Defaults to the setting `accept_content`.
        no_ack: Acknowledge each message before its callbacks are called.
        prefetch_count: The most messages that may be unacknowledged at once. By default there is no limit.
    """

    def __init__(
        self,
        channel: Any,
        queues: Iterable[Any],
        *,
        callbacks: Sequence[Callable[[Any, ReceivedMessage], object]] = (),
        accept: Collection[str] | None = None,
        **options: Any,
    ) -> None:
        self.channel = channel
        self.queues = [queues] if isinstance(queues, str) or not isinstance(queues, Iterable) else list(queues)
        self.callbacks = list(callbacks)
        self.accept = accept
        self.on_message = options.pop("on_message", None)
        self.on_decode_error = options.pop("on_decode_error", None)
        self.no_ack = options.pop("no_ack", False)
        self.prefetch_count = options.pop("prefetch_count", None)
        if options:
            raise TypeError(f"MessageConsumer() has no option {min(options)!r}")

    def receive(self, body: Any, message: ReceivedMessage) -> None:
        """Pass a decoded message to the callbacks."""
        for callback in self.callbacks:
            callback(body, message)


class ConsumerChannel:
    """The `channel` that `ConsumerStep.get_consumers` receives. It is only passed on to consumers."""

    def __bool__(self) -> bool:
        # Given a false channel, kombu's Consumer only records its arguments, which is all that the worker needs.
        return False

    def Consumer(self, *args: Any, **kwargs: Any) -> MessageConsumer:  # noqa: N802 - kombu's public name
        """Return a `MessageConsumer` on this channel."""
        return MessageConsumer(self, *args, **kwargs)


class ConsumerStep(StartStopStep):
    """A bootstep that consumes messages of your own format. Add it to ``app.steps["consumer"]``."""

    consumers: Sequence[Any] | None = None
    """What `get_consumers` returned, while the bootstep is running."""
    _readers: Sequence[_QueueReader] = ()

    def get_consumers(self, channel: Any) -> Sequence[Any]:
        """Return a list of `MessageConsumer` or ``kombu.Consumer`` objects, created with `channel`."""
        raise NotImplementedError(f"{type(self).__name__} must define get_consumers(self, channel)")

    def start(self, parent: Any) -> None:
        """Declare the consumers' queues and start consuming."""
        self.consumers = self.get_consumers(ConsumerChannel())
        self._readers = [_QueueReader(parent, consumer) for consumer in self.consumers or ()]
        for reader in self._readers:
            reader.start()

    def stop(self, parent: Any) -> None:
        """Stop consuming, and requeue the messages that are not acknowledged."""
        readers = self._readers
        self._readers = ()
        for reader in readers:
            reader.stop()
        for reader in readers:
            reader.join(_JOIN_S)

    def shutdown(self, parent: Any) -> None:
        """Stop consuming, in case a subclass has replaced `stop`."""
        ConsumerStep.stop(self, parent)


class _QueueReader(threading.Thread):
    """The thread that claims one consumer's messages and renews their lease."""

    def __init__(self, parent: Any, consumer: Any) -> None:
        super().__init__(name="message-consumer", daemon=True)
        config = parent.controller.config
        self._app = parent.app
        self._hub = parent.hub
        self._consumer = consumer
        self._lease_s: float = config.lease_s
        self._accept = frozenset(consumer.accept or config.results.accept)

        self._queues = [queue_of(queue) for queue in consumer.queues]
        shared = {queue.name for queue in self._queues} & set(config.queues)
        if shared:
            raise ValueError(f"the worker takes tasks from the queue {min(shared)!r}; use another queue for messages")

        self._broker: Broker = parent.app._celeriac.make_broker()
        self._unsettled: set[Receipt] = set()
        """The receipts (the broker's handles) of the claimed messages without a verdict. Their leases are renewed."""
        self._uncommitted: deque[Settlement] = deque()
        """The verdicts that the broker has failed to store, which this thread sends again."""
        self._is_idle = threading.Event()
        """Set while no claimed message waits for its callbacks."""
        self._has_settled = threading.Event()
        """Set when a message gets its verdict, which ends the wait of a reader that is at its `prefetch_count`."""
        self._is_declared = False
        self._is_stopping = False
        self._report = LogOnce(log_server_error)

    def start(self) -> None:
        # Declare now, so that a message published to an exchange after "ready" is not dropped.
        self._is_idle.set()
        with suppress(CeleriacError):  # the thread tries again and logs the error
            self._declare()
        super().start()

    def stop(self) -> None:
        self._is_stopping = True
        self._is_idle.set()

    def _declare(self) -> None:
        self._broker.open()
        for queue in self._queues:
            self._app._celeriac.declare_queue(queue, self._broker)
        self._is_declared = True

    def run(self) -> None:
        names = [queue.name for queue in self._queues]
        wait_s = min(_WAIT_S, self._lease_s / _RENEWALS_PER_LEASE)
        renew_at = 0.0

        while not self._is_stopping:
            try:
                if not self._is_declared:
                    self._declare()
                if time.monotonic() >= renew_at:
                    # `extend` returns the receipts whose lease is lost, and these messages are forgotten.
                    self._unsettled.difference_update(self._broker.extend(tuple(self._unsettled), self._lease_s))
                    renew_at = time.monotonic() + self._lease_s / _RENEWALS_PER_LEASE

                while self._uncommitted:
                    self._broker.settle([self._uncommitted[0]])
                    self._uncommitted.popleft()

                if self._is_idle.wait(wait_s) and not self._is_stopping:
                    self._take(names, wait_s)
                self._report.clear("consumer_failed")
            except Exception as exc:  # noqa: BLE001 - if this thread ended, nothing would be consumed
                self._report("consumer_failed", f"cannot consume from {', '.join(names)}, trying again: {exc}")
                time.sleep(wait_s)

        self._broker.stop_consuming(names)
        with suppress(CeleriacError):  # the messages return when their lease ends
            requeued = [Settlement(receipt, Requeue()) for receipt in tuple(self._unsettled)]
            self._broker.settle([*self._uncommitted, *requeued])
        self._broker.close()

    def _take(self, names: Sequence[str], wait_s: float) -> None:
        self._has_settled.clear()
        limit = self._consumer.prefetch_count
        capacity = min(_BATCH_MAX, limit - len(self._unsettled)) if limit else _BATCH_MAX
        if capacity <= 0:
            self._has_settled.wait(wait_s)
            return

        deliveries = self._broker.take(names, capacity, wait_s)
        if deliveries:
            self._unsettled.update(delivery.receipt for delivery in deliveries)
            self._is_idle.clear()
            for delivery in deliveries:
                self._hub.call_soon(self._deliver, delivery)
            # The thread for user code makes its calls in order, so this one follows the callbacks of the whole batch.
            self._hub.call_soon(self._is_idle.set)

    # On the thread for user code.

    def _deliver(self, delivery: Delivery) -> None:
        if self._is_stopping or delivery.receipt not in self._unsettled:
            return
        message = ReceivedMessage(delivery, self._accept, lambda verdict: self._settle(delivery.receipt, verdict))
        try:
            self._call_back(message)
        except Exception as exc:
            disposition = "" if message.acknowledged else "; the message is moved to the dead letters"
            text = "a message from the queue %s could not be handled%s"
            queue = delivery.message.queue
            log.exception(text, queue, disposition, extra={"action": "message_failed"})
            message.settle(Bury(f"its consumer raised {exc!r}"[:_REASON_CHARS_MAX]))

    def _call_back(self, message: ReceivedMessage) -> None:
        consumer = self._consumer
        if consumer.no_ack:
            message.ack()
        if consumer.on_message:
            consumer.on_message(message)
            return

        try:
            body = message.decode()
        except DecodeError as exc:
            if not consumer.on_decode_error:
                raise
            consumer.on_decode_error(message, exc)
            return
        consumer.receive(body, message)

    # On any thread.

    def _settle(self, receipt: Receipt, verdict: Verdict) -> None:
        settlement = Settlement(receipt, verdict)
        try:
            self._broker.settle([settlement])
        except CeleriacError:
            self._uncommitted.append(settlement)  # the reader's thread tries again and logs the error
        self._unsettled.discard(receipt)
        self._has_settled.set()
