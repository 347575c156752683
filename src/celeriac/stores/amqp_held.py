"""What this process holds of an AMQP server: deliveries, the channels they came on, and their receipts.

A receipt is good as long as its delivery is in the table here. Everything that ends a delivery takes it out: a verdict, and
the end of the channel it came on, which gives it back to the server.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from celeriac.model.message import Message, Receipt
from celeriac.stores.amqp_channel import AmqpChannel, Heard
from celeriac.stores.amqp_tags import Tags
from celeriac.stores.faults import StoreFault, StoreUnavailable
from celeriac.wire.amqp import methods
from celeriac.wire.amqp_headers import in_one_order
from celeriac.wire.amqp_marks import Marks

if TYPE_CHECKING:
    from celeriac.stores.amqp_link import AmqpLink

_DONE_MAX = 10_000
"""So many settlements are remembered, for the case that the connection was lost with their acknowledgements."""
_LATE_S = 60.0
"""An acknowledgement that left so long before the connection was lost has arrived: a silent one is given up much sooner."""
_DOUBT_S = 300.0
"""The server gives back at once what it has not heard of; what comes later is another message that says the same."""
_RETURNED_MAX = 10_000
_KEY_BITS = 62
"""Keys of two processes must differ; they travel as unsigned words."""

_QOS_OK = (60, 11)

Trace = tuple[str, str, int, str, int]
"""Which message, in which of its deliveries: queue, id, a hash of the headers, and what its marks say of copy and attempts."""


class Feed:
    """What comes from one queue to this process."""

    __slots__ = (
        "arguments",
        "epoch",
        "has_priorities",
        "home",
        "is_changing",
        "is_hold",
        "kind",
        "lane",
        "needs_consumer",
        "out",
        "queue",
        "ready",
        "refusal",
        "retry_at",
        "source",
        "sub",
        "was_cancelled",
    )

    def __init__(self, queue: str, ready: deque[Held]) -> None:
        self.queue = queue
        """The task queue, as it is called here."""
        self.home = self.source = queue
        """The same, as the server calls it, and the queue it is taken from."""
        self.is_hold = False
        self.is_changing = False
        """Some thread is about to subscribe."""
        self.needs_consumer = False
        """It goes, with what is in it, when nobody consumes it."""
        self.arguments: Mapping[str, Any] = {}
        """Of its consumers."""
        self.epoch = -1
        """Of the connection on which it is known to be there."""
        self.kind = "classic"
        self.has_priorities = False
        self.ready = ready
        """What came and nobody has taken yet; one for all feeds of a task queue."""
        self.out = 0
        """Deliveries that are not settled."""
        self.sub: Subscription | None = None
        """The one that stands; none if nobody wishes for more."""
        self.lane: Lane | None = None
        """The channel of its consumer, where it has one for itself."""
        self.refusal = ""
        """What the server said last when it could not be consumed."""
        self.retry_at = 0.0
        """Monotonic; when to try again what was refused."""
        self.was_cancelled = False
        """The server has ended the subscription: the queue is gone, or its node is."""


class Subscription:
    """One consumer of a feed. Its window counts its own deliveries alone, so a larger one begins anew."""

    __slots__ = ("began_at", "feed", "is_confirmed", "out", "settled_before", "tag", "window")

    def __init__(self, feed: Feed, tag: str, window: int, began_at: float) -> None:
        self.feed = feed
        self.tag = tag
        self.window = window
        self.out = 0
        self.began_at = began_at
        self.settled_before = 0
        """`Table.settled` at its beginning."""
        self.is_confirmed = False
        """The server has said that it stands. One that is cancelled before makes RabbitMQ end the connection."""


class Lane:
    """A channel that deliveries come on."""

    __slots__ = ("_unsent", "channel", "incoming", "is_over", "lock", "subs", "tags")

    def __init__(self, link: AmqpLink) -> None:
        """Raises StoreUnavailable, StoreMisconfigured."""
        self.incoming: deque[Heard] = deque()
        """What the channel has told, to be looked at by who has the lock of the table."""
        self.subs: dict[str, Subscription] = {}
        """By tag; also of subscriptions that are over, since deliveries of theirs may be on their way."""
        self.tags = Tags()
        self.lock = threading.Lock()
        """Acknowledgements leave in the order in which they were counted. Taken for moments, and no other inside it."""
        self.is_over = False
        self._unsent: list[bytes] = []
        self.channel: AmqpChannel = link.open_channel(self.incoming.append)

    def acknowledge(self, tags: list[int]) -> None:
        """Raises the fault that ended the channel; while it lives, what cannot be sent now is sent with the next."""
        with self.lock:
            top, alone = self.tags.done(tags)
            number = self.channel.number
            frames = self._unsent
            frames += [methods.basic_ack(number, tag) for tag in alone]
            if top:
                frames.append(methods.basic_ack(number, top, True))
            self._send()

    def flush(self) -> None:
        """Send what could not be sent before. Raises as `acknowledge`."""
        if self._unsent:
            with self.lock:
                self._send()

    def _send(self) -> None:
        try:
            if self._unsent:
                self.channel.send(b"".join(self._unsent))
        except StoreUnavailable:
            if self.channel.is_open:
                return
            raise
        self._unsent.clear()

    def sync(self, timeout_s: float | None = None) -> None:
        """Return when the server has seen all that is to be acknowledged here. Raises as `acknowledge`."""
        self.flush()
        self.channel.call(methods.basic_qos(self.channel.number, 0), _QOS_OK, timeout_s)

    def give_back(self, tags: Sequence[int]) -> None:
        """To the place they came from. Raises as `acknowledge`."""
        with self.lock:
            top, alone = self.tags.done(list(tags))
            number = self.channel.number
            if top:
                self._unsent.append(methods.basic_nack(number, top, multiple=True))
            self._unsent += [methods.basic_nack(number, tag) for tag in alone]
            self._send()


def acknowledge(done: Iterable[tuple[Lane, int]]) -> None:
    """Each tag on its lane. Raises the fault of a channel that has ended, when the others are through: what is left out once
    is never acknowledged."""
    lanes: dict[Lane, list[int]] = {}
    for lane, tag in done:
        lanes.setdefault(lane, []).append(tag)
    fault: Exception | None = None
    for lane, tags in lanes.items():
        if not lane.is_over:
            try:
                lane.acknowledge(tags)
            except StoreFault as exc:
                fault = exc
    if fault is not None:
        raise fault


class Held(Struct, gc=False, eq=False):
    """One delivery that is not settled."""

    key: int
    attempt: int
    message: Message
    marks: Marks
    header: bytes
    """The content header as it came."""
    lane: Lane
    tag: int
    sub: Subscription
    redelivered: bool
    crashes: int
    came_at: float
    """Monotonic; of the copy that is held now."""
    is_given: bool = False
    """Somebody has its receipt."""
    is_running: bool = False
    """As the marks of the copy that is held now have it."""
    copy: str = ""
    """The name of a copy that is on its way to the hold queue; empty if none is."""
    is_secured: bool = False
    """A suspect that was marked as running before it ran."""
    holder: str = ""
    """Another process that ran it, which is dead or has lost its connection: to be found out."""
    is_stuck: bool = False
    """The server refuses copies of it."""
    unsure: bool = False
    """It may be one of two copies, and nobody has been asked yet."""
    is_suspect: bool = False
    """It may have been interrupted: it is secured before it runs, and a copy of it does not wait behind a backlog."""
    is_fetched: bool = False
    """It came from a front queue."""
    history: int = 0
    """Earlier starts of its task (see `model.history`)."""
    needs_copy: bool = False
    """Its task was started here without an outcome; only a copy can carry that back to the server."""
    lineage: str | None = None
    """What the names of its follow-ups derive from; None until they are first published."""

    @property
    def identity(self) -> tuple[Message, str]:
        """What duplicates are recognised by. The queue counts, since an exchange may give one message to several."""
        return replace(self.message, queue=self.sub.feed.home), self.marks.copy

    @property
    def receipt(self) -> Receipt:
        """Proof of the claim."""
        return Receipt(self.key, self.attempt)

    @property
    def turn(self) -> tuple[bool, bool, bool, int]:
        """Smaller goes first: what has crashed, what was fetched past a backlog, suspects, the rest; each as they came."""
        return not self.crashes, not self.is_fetched, not self.is_suspect, self.key

    @property
    def trace(self) -> Trace:
        """What it would be recognised by."""
        message, marks = self.message, self.marks
        return self.sub.feed.home, message.id, hash(in_one_order(message.headers)), marks.copy, marks.attempts


class Table:
    """All that is held. Whoever reads or changes it has `lock`, for moments, and does not wait for a server meanwhile."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.held: dict[int, Held] = {}
        """By key, in the order in which they came or were relayed last."""
        self.ready: dict[str, deque[Held]] = {}
        """By task queue, what came and was not taken."""
        self.copies: dict[str, int] = {}
        """Copies on their way to a hold queue: by name the key of what they are copies of."""
        self.orphans: set[str] = set()
        """Copies on their way whose original was settled meanwhile: they are acknowledged when they come."""
        self.unconfirmed: dict[str, tuple[Lane, int] | None] = {}
        """Copies that the server has not confirmed: if one is here already, what is to be acknowledged when it is."""
        self.backlogs: frozenset[str] = frozenset()
        """Task queues in which many wait, and that have a front queue."""
        self.settled = 0
        """How many deliveries were acknowledged so far."""
        self._next_key = secrets.randbits(_KEY_BITS)
        self._done: deque[tuple[float, Sequence[Trace]]] = deque()
        """What was settled lately, and when (monotonic)."""
        self._done_count = 0
        self._doubtful: dict[Trace, float] = {}
        """What was settled and may come again, and until when (monotonic) that is believed."""
        self._returned: dict[tuple[str, str], int] = {}

    def new_key(self) -> int:
        """Of the next delivery; never one that was used."""
        self._next_key += 1
        return self._next_key

    def find(self, receipt: Receipt) -> Held | None:
        """What it holds, if anything."""
        held = self.held.get(receipt.key)  # type: ignore[arg-type]  # a text is none of ours, and is not found
        return held if held is not None and held.attempt == receipt.attempt and held.is_given else None

    def remove(self, held: Held) -> None:
        """It is settled, or goes another way."""
        del self.held[held.key]
        sub = held.sub
        sub.out -= 1
        sub.feed.out -= 1
        if held.copy:
            self.copies.pop(held.copy, None)
            self.orphans.add(held.copy)

    def restore(self, held: Held) -> None:
        """It could not be settled, and is held as before, unless its channel is over."""
        if held.lane.is_over:
            return
        self.held[held.key] = held
        held.sub.out += 1
        held.sub.feed.out += 1
        if held.copy and held.copy in self.orphans:
            self.orphans.discard(held.copy)
            self.copies[held.copy] = held.key

    def end(self, lane: Lane) -> int:
        """This lane's channel is over: what came on it is held no more; how many it was."""
        lane.is_over = True
        gone = [held for held in self.held.values() if held.lane is lane]
        for held in gone:
            del self.held[held.key]
            if held.copy:
                self.copies.pop(held.copy, None)
            held.sub.feed.out -= 1
        for ready in self.ready.values():
            if ready:
                left = [held for held in ready if held.lane is not lane]
                ready.clear()
                ready.extend(left)
        for sub in lane.subs.values():
            if sub.feed.sub is sub:
                sub.feed.sub = None
        lane.subs.clear()
        lane.incoming.clear()
        self._doubt(gone)
        return len(gone)

    def _doubt(self, gone: Sequence[Held]) -> None:
        """What was settled lately may come again: its acknowledgement may have been lost on the way."""
        now = time.monotonic()
        for at, done in self._done:
            if now - at < _LATE_S:
                self._doubtful.update(dict.fromkeys(done, now + _DOUBT_S))
        self._done.clear()
        self._done_count = 0
        for held in gone:
            # Two were sent with one id, and this one has not run: rather twice than never.
            self._doubtful.pop(held.trace, None)
        for trace in list(islice(self._doubtful, max(0, len(self._doubtful) - 2 * _DONE_MAX))):
            del self._doubtful[trace]

    # ---------------------------------------------------------------- what was settled or handed back here

    def note_done(self, done: Sequence[Trace]) -> None:
        """These are settled here; whether the server knows shows when the connection is lost."""
        self._done.append((time.monotonic(), done))
        self._done_count += len(done)
        self.settled += len(done)
        while self._done_count > _DONE_MAX and len(self._done) > 1:
            self._done_count -= len(self._done.popleft()[1])

    def was_done(self, trace: Trace) -> bool:
        """Whether this was settled here and its acknowledgement may have been lost."""
        return bool(self._doubtful) and time.monotonic() < self._doubtful.get(trace, 0.0)

    def note_returned(self, held: Held) -> None:
        """This was handed back by us, and has only waited here."""
        self._returned[(held.message.id, held.marks.copy)] = held.attempt
        if len(self._returned) > _RETURNED_MAX:
            del self._returned[next(iter(self._returned))]

    def returned(self, message: Message, marks: Marks) -> int:
        """The attempt in which we handed this back, 0 if we did not. Asked once: the next return proves nothing."""
        return self._returned.pop((message.id, marks.copy), 0)
