"""The ``amqp://`` result backend: one RabbitMQ queue per result, whose last message is the value.

A message can only be read by taking it. Each operation therefore locks the queue by becoming its exclusive consumer,
and ends by closing its channel, which requeues the value and releases the lock at once, also after a crash.
"""

from __future__ import annotations

import math
import random
import re
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.runtime.backoff import Backoff
from celeriac.adapters.amqp.client.channel import (
    AmqpQueueCounts,
    ChannelEnded,
    ChannelEvent,
    PendingReply,
    parse_counts,
)
from celeriac.adapters.amqp.client.errors import NOT_FOUND, PRECONDITION_FAILED, ChannelRefused, copy_error
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.frames import Deliver, Method, PublisherConfirm
from celeriac.adapters.amqp.codec.properties import Properties, decode_properties, encode_properties
from celeriac.adapters.amqp.rpc.backend import ReplyLayout
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored

_T = TypeVar("_T")

_VALUE_BYTES_MAX = 16 * 1024 * 1024
"""The default ``max_message_size`` of RabbitMQ 4."""
_DAY_S = 86400.0
_EXPIRES_S_MAX = 3650 * _DAY_S
"""The longest ``x-expires`` that the server accepts."""
_FENCE = "celeriac.fence"
_OF_HEADER_TASK = re.compile(r"celeriac-kv-chord:.*:(?:slot|result):")
"""Matches the keys that a chord stores for each task of its header, such as ``celeriac-kv-chord:4:7f3a:slot:0``."""


class _Busy(Exception):
    """Another process has locked the queue, or has just deleted it."""


class _Value(NamedTuple):
    """A value in a locked queue, with its delivery tag."""

    tag: int
    stored: Stored


class _Operation:
    """The channel of one operation on one queue.

    The caller uses `declare`, then `lock` to read the value, and then `replace` if it wants to change the value. To
    find the end of the queue, `lock` publishes a fence.
    """

    def __init__(self, connection: SharedAmqpConnection, queue: str) -> None:
        self._connection = connection
        self._queue = queue
        self._awaited = PendingReply()
        self._fence_id = uuid.uuid4().hex
        self._last_tag = 0
        """The delivery tag of this operation's own fence, or 0 until it arrives. Later deliveries are ignored."""
        self._fence_tags: list[int] = []
        """The delivery tags of all fences that have arrived, including those of other operations."""
        self._values: list[_Value] = []
        self._is_deleted = False
        self.channel = connection.open_channel(self._on_event)

    def _on_event(self, event: ChannelEvent) -> None:
        if isinstance(event, ChannelEnded):
            self._awaited.resolve(error=event.error)
        elif isinstance(event, PublisherConfirm):
            refusal = StoreUnavailable(f"RabbitMQ refused a message for the queue {self._queue}")
            self._awaited.resolve(error=None if event.ok else refusal)
        elif isinstance(event, Method):  # the consumer is cancelled
            self._is_deleted = True
            self._awaited.resolve()
        elif isinstance(event, Deliver) and not self._last_tag:
            _, properties = decode_properties(event.header)
            if properties.type != _FENCE:
                stored = Stored(event.body, properties.message_id, properties.table().get("expires_at"))
                self._values.append(_Value(event.delivery_tag, stored))
            elif properties.message_id == self._fence_id:
                self._last_tag = event.delivery_tag
                self._awaited.resolve()
            if properties.type == _FENCE:
                self._fence_tags.append(event.delivery_tag)

    def _publish(self, properties: Properties, body: bytes) -> None:
        """Publish to the queue, and wait until the server has delivered the fence back or has confirmed the value."""
        connection = self._connection
        awaited = PendingReply()
        self._awaited = awaited
        if not self._is_deleted:
            self.channel.publish("", self._queue, encode_properties(properties), body)
            timeout_s = connection.timeouts.reply_timeout_s(time.monotonic())
            connection.wait_for_reply(awaited, time.monotonic() + timeout_s, timeout_s)
        if awaited.error is not None:
            raise copy_error(awaited.error)

    def declare(self, arguments: Mapping[str, Any] | None) -> AmqpQueueCounts:
        """Create the queue or, without `arguments`, only read its counts."""
        if arguments is None:
            return self.channel.queue_counts([self._queue])[0]
        frames = methods.queue_declare(self.channel.number, self._queue, arguments=arguments)
        return parse_counts(self.channel.call(frames, spec.Queue.DeclareOk))

    def lock(self) -> Stored | None:
        """Lock the queue and return its value. Raises `_Busy`.

        A consumer is not told when it has received everything. This therefore publishes a fence, and the value is the
        last message that arrives before it.
        """
        try:
            consume = methods.basic_consume(self.channel.number, self._queue, "lock", exclusive=True)
            self.channel.call(consume, spec.Basic.ConsumeOk)
        except (StoreMisconfigured, ChannelRefused) as exc:
            if "exclusive use" in str(exc):  # the server's words for a queue with an exclusive consumer
                raise _Busy from exc
            if isinstance(exc, ChannelRefused) and exc.code == NOT_FOUND:
                raise _Busy from exc
            raise

        self._publish(Properties(type=_FENCE, message_id=self._fence_id), b"")
        if self._is_deleted:
            raise _Busy

        # A process that died may have left its fence, or an old value before the latest one. Acknowledging removes
        # those and this operation's own fence. The latest value stays unacknowledged, so that it returns to the queue.
        self.channel.acknowledge([*self._fence_tags, *(value.tag for value in self._values[:-1])])
        return self._values[-1].stored if self._values else None

    def replace(self, value: bytes, ttl_s: float | None) -> None:
        """Store a value in the locked queue, and only then delete the old one."""
        self.channel.call(methods.confirm_select(self.channel.number), spec.Confirm.SelectOk)
        headers = encode_table({} if ttl_s is None else {"expires_at": time.time() + ttl_s})
        self._publish(Properties(headers=headers, delivery_mode=2, message_id=uuid.uuid4().hex), value)
        self.channel.acknowledge([old.tag for old in self._values[-1:]])


class AmqpBackend(AtomicKeyValueBackend):
    """Results in RabbitMQ, readable by every process. A URL without a host means the broker's server."""

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        layout = ReplyLayout.of(url, options)
        self._expires_s = layout.expires_s
        self._connection = SharedAmqpConnection(layout.address, "results")

        self.facts = BackendFacts(
            "amqp",
            shared=True,
            durability="power",
            expires=True,
            pushes=False,
            store_id=f"{layout.address.store_id}#results/{self.prefix}",
            value_bytes_max=_VALUE_BYTES_MAX,
        )

    def open(self) -> None:
        """Open the backend. Idempotent."""
        spec.require_pika()  # not in the constructor, which eager calls also run
        super().open()

    def _connect(self) -> None:
        self._connection.open()

    def _disconnect(self) -> None:
        self._connection.close()

    @contextmanager
    def _operation(self, key: str) -> Iterator[_Operation]:
        operation = _Operation(self._connection, key)
        try:
            yield operation
        finally:
            operation.channel.close()

    def _arguments(self, key: str, ttl_s: float | None) -> dict[str, Any]:
        """Return the arguments of a new queue. The server deletes it when it has not been used for ``x-expires``."""
        if self._is_result(key):
            ttl_s = self._expires_s
        elif ttl_s is not None:
            # A chord has too many of these queues to keep them for its whole lifetime, so they expire as results do.
            if _OF_HEADER_TASK.search(key):
                ttl_s = min(ttl_s, self._expires_s or ttl_s)
            # The server refuses a later declaration with other arguments. Whole days make similar lifetimes equal.
            ttl_s = math.ceil(ttl_s / _DAY_S) * _DAY_S
        expires = {} if ttl_s is None or ttl_s > _EXPIRES_S_MAX else {"x-expires": math.ceil(ttl_s * 1000)}
        return {"x-queue-type": "classic", **expires}

    def _is_result(self, key: str) -> bool:
        return key.startswith(f"{self.prefix}celery-")

    def _on_queue(self, key: str, wanted: Mapping[str, Any] | None, act: Callable[[_Operation, int], _T]) -> _T | None:
        """Call `act` with the number of messages when the queue is not locked. Return None if there is no queue.

        A missing queue is created with the arguments `wanted`, unless they are None. An existing queue may have been
        created with another lifetime, and the server then refuses `wanted`. In that case the next attempt only reads
        the counts, and if the queue has vanished by then, the attempt after that declares it with `wanted` again.
        """
        arguments = wanted
        backoff = Backoff(0.002, 0.05)
        deadline = time.monotonic() + 2 * self.timeout_s
        while time.monotonic() < deadline:
            with self._operation(key) as operation:
                try:
                    declared = operation.declare(arguments)
                except ChannelRefused as exc:
                    if exc.code == NOT_FOUND and wanted is None:
                        return None
                    if exc.code == PRECONDITION_FAILED and arguments is not None:
                        arguments = None  # the queue exists with another lifetime
                    elif exc.code == NOT_FOUND and arguments is None:
                        arguments = wanted  # that queue has vanished since
                    else:
                        raise
                    continue

                try:
                    if not declared.consumers:
                        return act(operation, declared.messages)
                except _Busy:
                    pass  # as if the declaration had shown the other consumer

            time.sleep(random.uniform(0, backoff.next_delay()))
        raise StoreUnavailable(f"the queue {key} is still locked by another consumer; try again")

    def _get(self, key: str) -> Stored | None:
        # The server logs an error for each passive declaration of a missing queue, so polling a result creates its queue.
        wanted = self._arguments(key, None) if self._is_result(key) else None
        return self._on_queue(key, wanted, lambda operation, count: operation.lock() if count else None)

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._replace(key, value, ttl_s, lambda _: True)

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        # The version of a value is the random id of its message. A `version` of None requires that there is no value.
        return self._replace(key, value, ttl_s, lambda old: (None if old is None else old.version) == version)

    def _replace(self, key: str, value: bytes, ttl_s: float | None, allows: Callable[[Stored | None], bool]) -> bool:
        def act(operation: _Operation, _count: int) -> bool:
            is_allowed = allows(operation.lock())
            if is_allowed:
                operation.replace(value, ttl_s)
            return is_allowed

        return bool(self._on_queue(key, self._arguments(key, ttl_s), act))

    def _delete(self, key: str) -> None:
        with self._operation(key) as operation:
            operation.channel.call(methods.queue_delete(operation.channel.number, key), spec.Queue.DeleteOk)
