"""Looking through queues on RabbitMQ, which has no other way than to take everything and to give it back.

What is looked at is nobody else's for that moment, so who looks locks others out, and hastens.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import sha256

from msgspec import structs

from celeriac.model.errors import DecodeError, EncodeError
from celeriac.stores.amqp_arrivals import WORN
from celeriac.stores.amqp_channel import AmqpChannel, Heard
from celeriac.stores.amqp_dead import Letter, letter_of, moved_copy, revived
from celeriac.stores.amqp_doubles import unclaimed_copy
from celeriac.stores.amqp_errors import NOT_FOUND, RESOURCE_LOCKED, ChannelRefused
from celeriac.stores.amqp_fit import fitted
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_publisher import AmqpPublisher, Outgoing, Unroutable
from celeriac.stores.amqp_topology import Topology
from celeriac.wire.amqp import methods, replies
from celeriac.wire.amqp.frames import Got
from celeriac.wire.amqp.replies import DeclareOk
from celeriac.wire.amqp_messages import AmqpArrival, copy_properties, decode_message

_BATCH = 256
"""So many are asked for at once."""
_VISIT_S = 60.0
"""A look ends then, wherever it is: a million letters."""
_LOCK_S = 10.0
"""So long another's look is waited for, which a server that is busy may draw out; who dies looks no more. Then both go on,
and each sees what the other has not."""
_LOCK_EACH_S = 0.02
_DIGEST_CHARS = 24


class Places:
    """Queues as a tool sees them: what is in them, and those letters that it wants out. Any thread; one look at a time.

    :param link: for looking
    :param sending: what must be there before something is published
    """

    def __init__(self, link: AmqpLink, publisher: AmqpPublisher, sending: Topology, keep_s: float | None) -> None:
        self._link = link
        self._publisher = publisher
        self._sending = sending
        self._keep_s = keep_s
        self._looking = threading.Lock()
        self._counting = threading.Lock()
        self._channel: AmqpChannel | None = None
        self._there: set[str] = set()
        """Queues that were there when they were last asked for."""

    # ---------------------------------------------------------------- counting

    def counts(self, names: Iterable[str]) -> Mapping[str, DeclareOk]:
        """How many wait in these queues, and how many consume; those that are not there are left out.

        Raises StoreUnavailable, StoreMisconfigured.
        """
        with self._counting:
            wanted = list(dict.fromkeys(names))
            found: dict[str, DeclareOk] = {}
            known = [name for name in wanted if name in self._there]
            try:
                found = self._counted(known)
            except ChannelRefused:
                self._there.difference_update(known)
            # A name that is wrong ends the channel, so what is not known is asked for alone.
            for name in wanted:
                if name not in found:
                    found.update(self._counted_if_there(name))
            self._there.update(found)
            return found

    def _counted(self, names: Sequence[str]) -> dict[str, DeclareOk]:
        if not names:
            return {}
        channel = self._channel
        if channel is None or not channel.is_open:
            channel = self._channel = self._link.open_channel(_unheard)
        asks = [(methods.queue_inspect(channel.number, name), replies.QUEUE_DECLARE_OK) for name in names]
        return {name: _declared(reply) for name, reply in zip(names, channel.calls(asks), strict=True)}

    def _counted_if_there(self, name: str) -> dict[str, DeclareOk]:
        try:
            return self._counted([name])
        except ChannelRefused as refused:
            if refused.code not in (NOT_FOUND, RESOURCE_LOCKED):
                raise
            return {}

    # ---------------------------------------------------------------- looking

    def waiting(self, queue: str, limit: int) -> list[AmqpArrival]:
        """The first messages of a queue, in the order of delivery, which stay where they are."""
        with self._looking, self._opened() as channel:
            try:
                found = _got(channel, queue, limit)
            except ChannelRefused as refused:
                if refused.code != NOT_FOUND:
                    raise
                return []
            seen = [(one, decode_message(one.header, one.body, queue)) for one in found]
            worn = [(one, each) for one, each in seen if each.delivery_count >= WORN]
            self._send([(one.delivery_tag, _again(one, each, queue)) for one, each in worn], channel)
            _give_back(channel)
            return [each for _, each in seen]

    def visit(self, place: str, wanted: Callable[[Letter], bool], *, revive: bool = False) -> int:
        """Show the letters of a queue, oldest first. Those that are `wanted` leave it, to be delivered again if `revive`
        says so; how many did. Raises StoreUnavailable, StoreRejected, StoreMisconfigured."""
        gone = 0
        deadline = time.monotonic() + _VISIT_S
        worn: list[tuple[int, Letter]] = []
        with self._looking, self._opened() as channel, self._alone(place) as is_there:
            while is_there and time.monotonic() < deadline:
                # Counts of the server may lag behind what was just given back; what it gives does not.
                got = _got(channel, place, _BATCH)
                found = [(one.delivery_tag, letter_of(one.header, one.body, place)) for one in got]
                chosen = [(tag, letter) for tag, letter in found if wanted(letter)]
                if revive:
                    gone += self._revived(chosen, channel)
                else:
                    _acknowledge([tag for tag, _ in chosen], channel)
                    gone += len(chosen)
                left = {tag for tag, _ in found} - {tag for tag, _ in chosen}
                worn += [(tag, letter) for tag, letter in found if tag in left and letter.delivery_count >= WORN]
                if len(got) < _BATCH:
                    break
            self._send([(tag, moved_copy(letter, place, self._keep_s)) for tag, letter in worn], channel)
            _give_back(channel)
        return gone

    def _revived(self, chosen: Sequence[tuple[int, Letter]], channel: AmqpChannel) -> int:
        if not chosen:
            return 0
        self._sending.ready_to_publish(sorted({letter.queue for _, letter in chosen}))
        copies: list[tuple[int, Outgoing]] = []
        for tag, letter in chosen:
            try:
                copies.append((tag, revived(letter)))
            except (EncodeError, DecodeError):
                # Nobody could read it there; it stays where it can be seen and dropped.
                continue
        return self._send(copies, channel)

    def _send(self, copies: Sequence[tuple[int, Outgoing]], channel: AmqpChannel) -> int:
        """Publish copies, and then acknowledge their originals; how many."""
        if not copies:
            return 0
        sent = list(copies)
        try:
            self._publisher.publish([fitted(outgoing, self._link.frame_max) for _, outgoing in copies])
        except Unroutable as exc:
            # Somebody has just deleted that queue.
            sent = [each for at, each in enumerate(copies) if at not in exc.unsent]
            self._sending.forget({copies[at][1].routing_key for at in exc.unsent})
        _acknowledge([tag for tag, _ in sent], channel)
        return len(sent)

    @contextmanager
    def _opened(self) -> Iterator[AmqpChannel]:
        """A channel of its own: whatever goes wrong, its end gives everything back."""
        channel = self._link.open_channel(_unheard)
        try:
            yield channel
        finally:
            channel.close()

    @contextmanager
    def _alone(self, place: str) -> Iterator[bool]:
        """Whether the queue is there, and nobody else looks at it in the meantime."""
        if place not in self.counts([place]):
            yield False
            return
        digest = sha256(place.encode()).hexdigest()[:_DIGEST_CHARS]
        lock = f"celeriac.looking.{digest}"
        until = time.monotonic() + _LOCK_S
        channel = self._link.open_channel(_unheard)
        try:
            while True:
                try:
                    ask = methods.queue_declare(channel.number, lock, durable=False, exclusive=True, auto_delete=True)
                    channel.call(ask, replies.QUEUE_DECLARE_OK)
                    break
                except ChannelRefused as refused:
                    if refused.code != RESOURCE_LOCKED:
                        raise
                    channel = self._link.open_channel(_unheard)
                    if time.monotonic() >= until:
                        break
                    time.sleep(_LOCK_EACH_S)
            yield True
        finally:
            if channel.is_open:
                channel.send(methods.queue_delete(channel.number, lock, nowait=True))
                channel.close()


def _got(channel: AmqpChannel, queue: str, limit: int) -> list[Got]:
    """Take so many of a queue, and hold them."""
    found: list[Got] = []
    while limit > len(found):
        size = min(_BATCH, limit - len(found))
        get = (methods.basic_get(channel.number, queue), replies.BASIC_GET_OK)
        got = [reply for reply in channel.calls([get] * size) if isinstance(reply, Got)]
        found += got
        if len(got) < size:
            break
    return found


def _again(got: Got, arrival: AmqpArrival, queue: str) -> Outgoing:
    """A message that waits, once more at the end of its queue."""
    marks = structs.replace(arrival.marks, copy=unclaimed_copy(arrival.marks.copy))
    return Outgoing("", queue, copy_properties(got.header, marks), got.body)


def _acknowledge(tags: Sequence[int], channel: AmqpChannel) -> None:
    if tags:
        channel.send(b"".join([methods.basic_ack(channel.number, tag) for tag in tags]))


def _give_back(channel: AmqpChannel) -> None:
    """Everything that is held on the channel, to its place; and see that it is done."""
    number = channel.number
    channel.send(methods.basic_nack(number, 0, True))
    channel.call(methods.basic_qos(number, 0), replies.BASIC_QOS_OK)


def _declared(reply: object) -> DeclareOk:
    told = replies.read_method(reply)  # type: ignore[arg-type]
    assert isinstance(told, DeclareOk)
    return told


def _unheard(_: Heard) -> None:
    """Whoever waits is told by what he called."""
