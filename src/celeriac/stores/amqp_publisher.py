"""Publishing with confirms: who publishes gets to know what became of each message."""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile

from msgspec import Struct

from celeriac.model.shield import shielded
from celeriac.stores.amqp_channel import AmqpChannel, Awaited, Ended, Heard
from celeriac.stores.amqp_errors import ChannelRefused, Fault, copy_of, lost
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.faults import StoreFault, StoreUnavailable
from celeriac.wire.amqp import methods, replies
from celeriac.wire.amqp.frames import Confirmed, Returned
from celeriac.wire.amqp.publishing import publish_frames

# What is on its way at once: enough to keep the broker busy, little enough to bound what a loss leaves in doubt.
_WINDOW = 1024
_WRITE_BYTES = 1 << 17
# A connection that was used a moment ago is taken for alive: the look would cost a call of the system.
_TRUST_S = 0.02
_LETTER_S = 1.0
_DRAIN_S = 0.25


class Outgoing(Struct, frozen=True, gc=False):
    """A message ready to be published."""

    exchange: str
    routing_key: str
    properties: bytes
    """As `encode_message` and `encode_properties` make them."""
    body: bytes
    mandatory: bool = True
    """Whether it is an error that no queue takes it."""


class Unroutable(ChannelRefused):
    """No queue took these messages; the others of the same call were stored. `unsent` has their positions."""

    def __init__(self, text: str, code: int, reason: str, unsent: Sequence[int]) -> None:
        super().__init__(text, code, reason)
        self.unsent = self.refused = tuple(unsent)


class Nacked(StoreUnavailable):
    """Their queues have refused the messages at the positions `nacked`."""

    nacked: Sequence[int] = ()


class _Batch:
    """What one call publishes."""

    __slots__ = ("awaited", "enough", "items", "missing", "nacked", "returned", "was_alone")

    def __init__(self, items: Sequence[Outgoing]) -> None:
        self.items = items
        self.missing = 0
        """How many of those written are not confirmed yet."""
        self.enough = 0
        """`awaited` is done when no more than so many are missing."""
        self.awaited = Awaited()
        self.returned: dict[int, Returned] = {}
        self.nacked: list[int] = []
        self.was_alone = True
        """Nothing of anybody else was unconfirmed when the channel ended."""


class AmqpPublisher:
    """Any thread; those that publish at the same time share the connection, and each waits for its own.

    The connection is its own, because an alarm of the server stops connections that publish, and only these.
    """

    def __init__(self, link: AmqpLink) -> None:
        self.link = link
        self._fresh()
        _publishers.add(self)

    def _fresh(self) -> None:
        self._order = threading.Lock()
        """Held while messages get their numbers and are written in that order."""
        self._orderer = 0
        self._lock = threading.RLock()
        """Guards, for moments, what is below and the counts of batches."""
        self._channel: AmqpChannel | None = None
        self._letters: AmqpChannel | None = None
        self._next_tag = 1
        self._returned_tag = 0
        """The last number that was returned; they come in order."""
        self._pending: dict[int, tuple[_Batch, int]] = {}
        """Number -> batch, and position in it; in the order of numbers."""
        self._used_at = 0.0

    @shielded
    def publish(self, items: Sequence[Outgoing], timeout_s: float | None = None) -> None:
        """Return when the server has taken all of them.

        Raises Unroutable (a StoreRejected) for what no queue took, ChannelRefused for an exchange that is not there,
        StoreUnavailable: with `maybe_done` and `maybe_sent` if some may have been stored. Nothing is sent a second
        time by itself. `timeout_s` bounds the wait for each few hundred confirms, not for all of many.
        """
        now = time.monotonic()
        bound_s = timeout_s or self.link.patience.answer_s(now)
        deadline = now + bound_s
        batch = _Batch(items)
        at = taken = 0
        try:
            while at < len(items):
                channel = self._ready(deadline, bound_s, at > 0)
                began = time.monotonic()
                at = self._write(channel, batch, at, deadline)
                # As long as the server takes something it is not waited for.
                deadline += time.monotonic() - began
                self.link.answer(batch.awaited, deadline, bound_s)
                if batch.awaited.fault is not None:
                    raise self._ended(batch, batch.awaited.fault)
                if at - batch.missing > taken:
                    taken = at - batch.missing
                    deadline = time.monotonic() + bound_s
        except StoreUnavailable as exc:
            exc.maybe_sent = exc.maybe_done = exc.maybe_done or at > 0
            raise
        finally:
            if batch.missing:
                self._forget(batch)
        self._used_at = time.monotonic()
        if batch.nacked:
            with suppress(*StoreFault):
                self._retire()
            # Before what came back: who publishes only that again must not take these for stored.
            raise _nacked(self.link.where, batch)
        if batch.returned:
            raise _unroutable(self.link.where, batch)

    @shielded
    def publish_unconfirmed(self, items: Sequence[Outgoing], timeout_s: float | None = None) -> None:
        """Write them, and that is all: for events and answers, which may be lost. Never waits for an alarm to end.

        Raises StoreUnavailable.
        """
        link = self.link
        if link.is_blocked:
            raise self._blocked(0.0, False)
        channel = self._letters
        if channel is None or not channel.is_open:
            channel = self._letters = link.open_channel(_unheard)
        number, frame_max = channel.number, link.frame_max
        channel.send(b"".join([_frames(number, one, frame_max) for one in items]), timeout_s or _LETTER_S)

    def close(self) -> None:
        """Close the connection; the next use opens it again. Idempotent."""
        self.link.close()

    # ---------------------------------------------------------------- inside: a connection that takes messages

    def _ready(self, deadline: float, bound_s: float, began: bool) -> AmqpChannel:
        """A channel on a connection that takes messages. Raises StoreUnavailable, StoreMisconfigured."""
        link = self.link
        if time.monotonic() - self._used_at > _TRUST_S:
            # It may have been lost long ago, and then nothing was sent yet.
            with suppress(StoreUnavailable):
                link.pump()
        while link.is_blocked:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise self._blocked(bound_s, began)
            with suppress(StoreUnavailable):
                link.pump(left_s)
        channel = self._channel
        if channel is not None and channel.is_open:
            return channel
        left_s = deadline - time.monotonic()
        if left_s <= 0:
            raise lost(f"{link.where} was not reached in time", maybe_done=began)
        return self._opened(left_s)

    def _opened(self, timeout_s: float) -> AmqpChannel:
        self._begin(timeout_s)
        try:
            channel = self._channel
            if channel is not None and channel.is_open:
                return channel
            channel = self.link.open_channel(self._hear, timeout_s)
            channel.call(methods.confirm_select(channel.number), replies.CONFIRM_SELECT_OK, timeout_s)
            with self._lock:
                self._next_tag = 1
                self._returned_tag = 0
                self._pending = {}
                self._channel = channel
            return channel
        finally:
            self._end()

    def _retire(self) -> None:
        """Have a new channel, as soon as nobody waits on this one: a channel that first met a quorum queue while that chose a
        leader refuses all that is for it from then on (RabbitMQ 3.10). Raises StoreFault."""
        until = time.monotonic() + _DRAIN_S
        self._begin(_DRAIN_S)
        try:
            while self._pending and time.monotonic() < until:
                self.link.pump(0.002)
            channel = self._channel
            if channel is not None and not self._pending:
                # A late confirm for somebody who has given up would be taken for one of the next channel.
                self._channel, channel.on_event = None, _unheard
                self.link.drop(channel)
        finally:
            self._end()

    def _begin(self, timeout_s: float) -> None:
        me = threading.get_ident()
        if self._orderer == me or not self._order.acquire(timeout=timeout_s):
            why = "this thread is (a signal handler?)" if self._orderer == me else "other threads were, all the time"
            raise lost(f"the connection to {self.link.where} is in use: {why}; try again", maybe_done=False)
        self._orderer = me

    def _end(self) -> None:
        self._orderer = 0
        # After a fork by another thread the lock is a new one, and free.
        with suppress(RuntimeError):
            self._order.release()

    # ---------------------------------------------------------------- inside: writing

    def _write(self, channel: AmqpChannel, batch: _Batch, at: int, deadline: float) -> int:
        """Write as many as the window takes, from position `at` on; the position behind them."""
        number, frame_max, items = channel.number, self.link.frame_max, batch.items
        pieces: list[bytes] = []
        size, stop = 0, at
        while stop < len(items) and size < _WRITE_BYTES and stop - at < _WINDOW // 2:
            piece = _frames(number, items[stop], frame_max)
            pieces.append(piece)
            size += len(piece)
            stop += 1
        left_s = max(deadline - time.monotonic(), 0.001)
        self._begin(left_s)
        try:
            with self._lock:
                if self._channel is not channel and not batch.missing:
                    # Nothing of this call is in doubt: it goes on with the next channel.
                    batch.awaited.resolve(fault=batch.awaited.fault)
                    return at
                if self._channel is not channel or not channel.is_open:
                    raise lost(f"the connection to {self.link.where} was lost", maybe_done=at > 0)
                first = self._next_tag
                self._next_tag = first + stop - at
                batch.missing += stop - at
                batch.enough = 0 if stop == len(items) else _WINDOW // 2
                batch.awaited = Awaited()
                for position in range(at, stop):
                    self._pending[first + position - at] = (batch, position)
            try:
                channel.send(pieces[0] if len(pieces) == 1 else b"".join(pieces), left_s)
            except BaseException:
                with self._lock:
                    # Either nothing was written, or the connection is at its end.
                    self._next_tag = first
                raise
        finally:
            self._end()
        with self._lock:
            if batch.missing <= batch.enough:
                batch.awaited.resolve(fault=batch.awaited.fault)
        return stop

    def _forget(self, batch: _Batch) -> None:
        with self._lock:
            for tag in [tag for tag, (whose, _) in self._pending.items() if whose is batch]:
                del self._pending[tag]

    # ---------------------------------------------------------------- inside: what the server says, on who reads

    def _hear(self, event: Heard) -> None:
        if type(event) is Confirmed:
            with self._lock:
                self._confirmed(event)
        elif type(event) is Returned:
            with self._lock:
                self._returned(event)
        elif type(event) is Ended:
            with self._lock:
                pending, self._pending = self._pending, {}
            batches = {id(each): each for each, _ in pending.values()}
            for batch in batches.values():
                batch.was_alone = len(batches) == 1
                batch.awaited.resolve(fault=event.fault)

    def _confirmed(self, event: Confirmed) -> None:
        pending = self._pending
        tags: Sequence[int] = (event.tag,)
        if event.multiple:
            tags = list(_until(pending, event.tag or self._next_tag))
        for tag in tags:
            found = pending.pop(tag, None)
            if found is None:
                continue
            batch, position = found
            if not event.ok:
                batch.nacked.append(position)
            batch.missing -= 1
            if batch.missing == batch.enough:
                batch.awaited.resolve()

    def _returned(self, event: Returned) -> None:
        """Note whose it was: the first of that place and content behind the last one that came back."""
        place = (event.exchange, event.routing_key)
        for tag in range(self._returned_tag + 1, self._next_tag):
            found = self._pending.get(tag)
            if found is None:
                continue
            batch, position = found
            item = batch.items[position]
            if (item.exchange, item.routing_key) == place and item.body == event.body:
                batch.returned[position] = event
                self._returned_tag = tag
                return

    def _ended(self, batch: _Batch, fault: Fault) -> Fault:
        """What the end of the channel is to those who wait: the fault of who has caused it, and a doubt for the others.

        The server names the exchange that is not there, but no message: of several callers nobody knows whose it was,
        and who tries again by itself learns it.
        """
        if isinstance(fault, StoreUnavailable):
            return copy_of(fault)
        reason = str(fault)
        named = "exchange '" in reason
        if any(f"exchange '{item.exchange}'" in reason for item in batch.items) if named else batch.was_alone:
            return copy_of(fault)
        return lost(f"another message ended the channel to {self.link.where}: {fault}", maybe_done=True)

    def _blocked(self, bound_s: float, began: bool) -> StoreUnavailable:
        waited = f" for {bound_s:.3g} s" if bound_s else ""
        return lost(
            f"{self.link.where} takes no messages{waited}, since it has an alarm ({self.link.blocked_by}); look at its memory "
            "and its disk",
            maybe_done=began,
        )


def _frames(number: int, one: Outgoing, frame_max: int) -> bytes:
    return publish_frames(number, one.exchange, one.routing_key, one.properties, one.body, frame_max, one.mandatory)


def _until(pending: Iterable[int], last: int) -> Iterator[int]:
    return takewhile(lambda tag: tag <= last, pending)


def _unheard(event: Heard) -> None:
    """Nothing that comes on a channel for letters matters: its end is seen at the next use."""


def _place(one: Outgoing | Returned) -> str:
    return f"exchange {one.exchange!r} with key {one.routing_key!r}" if one.exchange else f"queue {one.routing_key!r}"


def _unroutable(where: str, batch: _Batch) -> Unroutable:
    unsent = sorted(batch.returned)
    first = batch.returned[unsent[0]]
    text = (
        f"{where} has no queue for {len(unsent)} of {len(batch.items)} messages ({_place(first)}; it says: {first.code} {first.text}); "
        "declare the queue, or the binding of that key"
    )
    return Unroutable(text, first.code, first.text, unsent)


def _nacked(where: str, batch: _Batch) -> StoreUnavailable:
    place = _place(batch.items[min(batch.nacked)])
    made = Nacked(
        f"{where} did not take {len(batch.nacked)} of {len(batch.items)} messages ({place}): the queue is full "
        "(max-length with reject-publish), or the node that has it is away; try again later"
    )
    made.nacked = tuple(batch.nacked)
    made.maybe_sent = made.maybe_done = len(batch.nacked) + len(batch.returned) < len(batch.items)
    return made


_publishers: weakref.WeakSet[AmqpPublisher] = weakref.WeakSet()


def _forget_in_child() -> None:
    for publisher in list(_publishers):
        publisher._fresh()  # noqa: SLF001


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_in_child)
