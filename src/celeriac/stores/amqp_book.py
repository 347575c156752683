"""A book of what became of some tasks on RabbitMQ: a queue of its own to which all their records are sent.

The server tells nobody who holds a message, so there are no claims in it. Records do not come in one step with the
acknowledgement of their task: who dies in between leaves a task that is done and is run again, and the book shows two.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

from celeriac.model.message import Record
from celeriac.model.states import READY_STATES
from celeriac.stores.amqp_address import AmqpAddress
from celeriac.stores.amqp_arrivals import front_name
from celeriac.stores.amqp_channel import AmqpChannel, Ended, Heard
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.book import ClaimEntry, RecordEntry
from celeriac.stores.faults import StoreFault, StoreRejected
from celeriac.stores.rpc_replies import reply_in
from celeriac.wire.amqp import methods, replies
from celeriac.wire.amqp.frames import Deliver, Method

_MARK = re.compile(r"[a-z0-9-]{4,64}")
_LOOK_S = 0.2
_JOIN_S = 10.0
_EXPIRES_MS = 3_600_000
"""Should nobody erase it, the server does."""


class AmqpBook:
    """The book of some tasks of a virtual host; only those whose messages have its `reply_to` are in it.

    :param url: the address of the broker
    :param mark: how the ids of the tasks begin: 4 to 64 of ``a-z 0-9 -``
    :param tasks: how many there will be
    """

    def __init__(self, url: str, mark: str, tasks: int, options: Mapping[str, Any] | None = None) -> None:
        if not _MARK.fullmatch(mark):
            raise ValueError(f"mark={mark!r} must be 4 to 64 of a-z, 0-9 and -")
        self.reply_to = f"{mark}book"
        self._queue = mark.rstrip("-")
        self._mark = mark
        self._left = tasks
        self._link = AmqpLink(AmqpAddress.parse(url, dict(options or {})), "celeriac-book", 0.0)
        self._channel: AmqpChannel | None = None
        self._thread: threading.Thread | None = None
        self._stopping = threading.Event()
        self._records: list[RecordEntry] = []
        self._done: set[str] = set()
        self._trouble = ""

    def open(self) -> None:
        """From now on the book is kept. Raises StoreFault."""
        self._channel = channel = self._link.open_channel(self._hear)
        declared = methods.queue_declare(channel.number, self.reply_to, arguments={"x-expires": _EXPIRES_MS})
        consumed = methods.basic_consume(channel.number, self.reply_to, "book", no_ack=True)
        channel.calls([(declared, replies.QUEUE_DECLARE_OK), (consumed, replies.BASIC_CONSUME_OK)])
        self._thread = threading.Thread(target=self._read, name="book", daemon=True)
        self._thread.start()

    def _read(self) -> None:
        while not self._stopping.is_set():
            self._link.pump(_LOOK_S)

    def _hear(self, event: Heard) -> None:
        if isinstance(event, Ended):
            if not self._stopping.is_set():
                self._trouble = f"what was done cannot be read any more: {event.fault}"
                self._stopping.set()
        elif isinstance(event, Deliver):
            record = reply_in(event.header, event.body)
            if isinstance(record, Record) and record.id.startswith(self._mark):
                self._note(record)

    def _note(self, record: Record) -> None:
        self._records.append(RecordEntry(record.id, record.state, record.payload, time.time()))
        if record.state in READY_STATES and record.id not in self._done:
            self._done.add(record.id)
            self._left -= 1

    def erase(self, queue: str) -> None:
        """Remove the tasks of this book, whatever has become of them, and their queues. What dead nodes kept for
        themselves goes by itself, half an hour later."""
        for name in (queue, f"{queue}.dead", front_name(queue), self.reply_to):
            # On a channel each, for what is missing closes it.
            channel = self._link.open_channel(lambda _event: None)
            try:
                channel.call(methods.queue_delete(channel.number, name), replies.QUEUE_DELETE_OK)
            except StoreRejected:
                continue
            channel.close()

    def close(self) -> None:
        """Keep it no more. Idempotent."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join(_JOIN_S)
            self._thread = None
        self._link.close()

    def completed(self) -> int:
        """How many records there are."""
        return len(self._records)

    def waiting(self) -> int:
        """How many of the tasks have no final record, or lie in their queue; the larger number of the two."""
        return max(self._left, self._ready())

    def _ready(self) -> int:
        try:
            channel = self._link.open_channel(lambda _event: None)
            asked = channel.call(methods.queue_inspect(channel.number, self._queue), replies.QUEUE_DECLARE_OK)
        except StoreRejected:
            # There is no queue before the first task.
            return 0
        except StoreFault as exc:
            self._trouble = self._trouble or f"the queue cannot be asked about: {exc}"
            return 0
        channel.close()
        told = replies.read_method(asked) if isinstance(asked, Method) else None
        return told.messages if isinstance(told, replies.DeclareOk) else 0

    def claims(self) -> Sequence[ClaimEntry]:
        """None: the server does not tell."""
        return ()

    def records(self) -> Sequence[RecordEntry]:
        """All records, in the order of their arrival."""
        return list(self._records)

    def damage(self) -> str:
        """Why the book is not whole; empty if it is."""
        return self._trouble
