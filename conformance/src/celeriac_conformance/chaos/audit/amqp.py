"""The audit log for chaos tests on RabbitMQ: a dedicated queue that receives the result records of a set of tasks.

The server does not report which consumer holds a message, so the log has no claims. A record is not written atomically
with its task's acknowledgement: after a crash between the two, the finished task runs again and the log shows two
records.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Any

from celeriac._core.model.message import Record
from celeriac._core.model.states import READY_STATES
from celeriac.adapters.amqp.client.channel import ChannelEnded, ChannelEvent
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.frames import Deliver
from celeriac.adapters.amqp.consumer.dispatch import front_queue_name
from celeriac.adapters.amqp.dead_letters import dead_queue
from celeriac.adapters.amqp.delays import due_queue
from celeriac.adapters.amqp.rpc.replies import ReplyDecoder
from celeriac.adapters.base.errors import STORE_ERRORS, StoreRejected
from celeriac_conformance.chaos.audit.base import ClaimEntry, RecordEntry

_MARK = re.compile(r"[a-z0-9-]{4,64}")
_POLL_S = 0.2
_JOIN_S = 10.0
_EXPIRES_MS = 3_600_000
"""The server deletes the log's queue after this long without use, in case `erase` is never called."""


class AmqpAuditLog:
    """An audit log of the tasks in a virtual host whose messages carry its `reply_to`.

    Args:
        url: The broker URL.
        mark: The prefix of the task ids: 4 to 64 characters of ``a-z 0-9 -``.
        tasks: The expected number of tasks.
        options: Transport options.
    """

    def __init__(self, url: str, mark: str, tasks: int, options: Mapping[str, Any] | None = None) -> None:
        if not _MARK.fullmatch(mark):
            raise ValueError(f"mark={mark!r} must be 4 to 64 of a-z, 0-9 and -")
        self.reply_to = f"{mark}book"
        self._queue = mark.rstrip("-")
        self._mark = mark
        self._left = tasks
        self._connection = SharedAmqpConnection(AmqpAddress.parse(url, dict(options or {})), "celeriac-audit", 0.0)
        self._thread: threading.Thread | None = None
        self._stopping = threading.Event()
        self._records: list[RecordEntry] = []
        self._done: set[str] = set()
        self._damage = ""

    def open(self) -> None:
        """Start recording. Raises a store error."""
        channel = self._connection.open_channel(self._on_event)
        declared = methods.queue_declare(channel.number, self.reply_to, arguments={"x-expires": _EXPIRES_MS})
        consumed = methods.basic_consume(channel.number, self.reply_to, "audit-log", no_ack=True)
        channel.calls([(declared, spec.Queue.DeclareOk), (consumed, spec.Basic.ConsumeOk)])
        self._thread = threading.Thread(target=self._read, name="audit-log", daemon=True)
        self._thread.start()

    def _read(self) -> None:
        while not self._stopping.is_set():
            self._connection.poll_events(_POLL_S)

    def _on_event(self, event: ChannelEvent) -> None:
        if isinstance(event, ChannelEnded):
            if not self._stopping.is_set():
                self._damage = f"the audit log's queue can no longer be read: {event.error}"
                self._stopping.set()
        elif isinstance(event, Deliver):
            record = ReplyDecoder().decode(event.header, event.body)
            if isinstance(record, Record) and record.id.startswith(self._mark):
                self._add_record(record)

    def _add_record(self, record: Record) -> None:
        self._records.append(RecordEntry(record.id, record.state, record.payload, time.time()))
        if record.state in READY_STATES and record.id not in self._done:
            self._done.add(record.id)
            self._left -= 1

    def erase(self, queue: str) -> None:
        """Delete this log's tasks, in any state, and their queues. Hold queues of dead nodes expire after 30 minutes."""
        for name in (due_queue(queue), queue, dead_queue(queue), front_queue_name(queue), self.reply_to):
            # Use one channel per queue, because a missing queue closes the channel.
            with closing(self._connection.open_channel()) as channel, suppress(StoreRejected):
                channel.call(methods.queue_delete(channel.number, name), spec.Queue.DeleteOk)

    def close(self) -> None:
        """Stop recording. Idempotent."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join(_JOIN_S)
            self._thread = None
        self._connection.close()

    def completed(self) -> int:
        """Return the number of records."""
        return len(self._records)

    def waiting(self) -> int:
        """Return the number of tasks without a final record or the queue's length, whichever is larger."""
        return max(self._left, self._count_ready())

    def _count_ready(self) -> int:
        try:
            with closing(self._connection.open_channel()) as channel:
                return channel.queue_counts([self._queue])[0].messages
        except StoreRejected:
            # There is no queue before the first task.
            return 0
        except STORE_ERRORS as exc:
            self._damage = self._damage or f"the task queue cannot be inspected: {exc}"
            return 0

    def claims(self) -> Sequence[ClaimEntry]:
        """Return no claims, because the server does not report them."""
        return ()

    def records(self) -> Sequence[RecordEntry]:
        """Return all records in order of arrival."""
        return list(self._records)

    def damage(self) -> str:
        """Return the reason why the log is incomplete, or an empty string."""
        return self._damage
