"""Broadcast on RabbitMQ, where Celery's programs say and hear it: remote control, its replies, and events.

Letters are written and that is all: nobody waits for a confirm, and while the server has an alarm they are refused at once.
Each subscription is a queue of its own that the server deletes with it, on the connection on which work comes; so who only
listens needs no other one.
"""

from __future__ import annotations

import logging
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from celeriac.model.ids import random_id
from celeriac.model.ports import Subscription
from celeriac.model.shield import shielded
from celeriac.stores.amqp_channel import AmqpChannel, Awaited, Ended, Heard
from celeriac.stores.amqp_errors import (
    ACCESS_REFUSED,
    PRECONDITION_FAILED,
    RESOURCE_LOCKED,
    ChannelRefused,
    Fault,
    copy_of,
    lost,
)
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_topics import Exchange, Names, Plan, place_of
from celeriac.stores.faults import StoreFault, StoreMisconfigured, StoreUnavailable
from celeriac.wire.amqp import methods, replies
from celeriac.wire.amqp.errors import ProtocolError
from celeriac.wire.amqp.frames import Deliver
from celeriac.wire.amqp.properties import encode_properties
from celeriac.wire.amqp.publishing import publish_frames
from celeriac.wire.amqp_letters import letter_in, letter_out

log = logging.getLogger("celeriac.bus")

_SAY_S = 1.0
"""A letter may be lost, and what says it must not be held up."""
_TRUST_S = 0.02
"""A connection that was used a moment ago is taken for alive: the look would cost a call of the system."""
_WORDS_MAX = 1000
"""Given at once, so that a slow reader has his turn, too."""
_WAITING_MAX = 100_000
_WAITING_BYTES_MAX = 128 * 1024 * 1024
"""So much waits for a reader who is slow; then the oldest are lost."""
_LOOK_S = 1.0
"""Who waits keeps the connection alive, so often."""
_TRIES = 3
_TAG = "bus"


class AmqpBus:
    """The bus of one broker object.

    :param work: the connection on which letters are heard
    :param send: the one on which they are said
    """

    def __init__(self, work: AmqpLink, send: AmqpLink, options: Mapping[str, Any]) -> None:
        self._work = work
        self._send = send
        self._names = Names.of(options)
        self._open: weakref.WeakSet[_Ear] = weakref.WeakSet()
        self._is_open = False
        self._given: set[str] = set()
        """Exchanges that are not ours to declare: they exist with other properties, or this user must not."""
        self._fresh()

    def _fresh(self) -> None:
        self._pid = os.getpid()
        # Guards what is below, and the order of letters.
        self._saying = threading.Lock()
        self._channel: AmqpChannel | None = None
        self._declared: set[str] = set()
        """On this channel's connection."""
        self._said_at = 0.0
        self._is_said = True
        """False if letters are written of which it is not known that the server has seen them."""

    # ---------------------------------------------------------------- saying

    @shielded
    def publish(self, topic: str, data: bytes) -> int | None:
        """Say it to all who listen now; nobody knows how many. Raises StoreFault."""
        self._check_open()
        place = place_of(topic, self._names)
        properties, body = letter_out(data)
        with self._turn():
            channel = self._ready(place.exchange)
            channel.send(
                publish_frames(
                    channel.number,
                    place.exchange.name,
                    place.routing_key,
                    encode_properties(properties),
                    body,
                    self._send.frame_max,
                    mandatory=False,
                ),
                _SAY_S,
            )
            self._is_said = False
            self._said_at = time.monotonic()
        return None

    def _turn(self) -> _Turn:
        if self._pid != os.getpid():
            self._fresh()
        return _Turn(self._saying, self._send.where)

    def _ready(self, exchange: Exchange) -> AmqpChannel:
        """A channel on which that exchange is there. The caller has the turn."""
        link = self._send
        if time.monotonic() - self._said_at > _TRUST_S:
            # It may have been lost, or stopped by an alarm, long ago. Then nothing was said yet.
            with suppress(StoreUnavailable):
                link.pump()
        if link.is_blocked:
            raise lost(f"{link.where} takes no messages, since it has an alarm ({link.blocked_by})", maybe_done=False)
        while True:  # twice at most: what could not be declared is given then
            channel = self._channel
            if channel is None or not channel.is_open:
                channel = self._channel = link.open_channel(_unheard, _SAY_S)
                self._declared = set()
            if exchange.name in self._declared or exchange.name in self._given or self._declares(channel, exchange):
                return channel

    def _declares(self, channel: AmqpChannel, exchange: Exchange) -> bool:
        """False if it is not ours to declare; the channel is closed then."""
        try:
            frames = methods.exchange_declare(channel.number, exchange.name, exchange.kind, durable=exchange.durable)
            channel.call(frames, replies.EXCHANGE_DECLARE_OK, _SAY_S)
        except (ChannelRefused, StoreMisconfigured) as exc:
            if not _is_given(exc):
                raise
            self._given.add(exchange.name)
            return False
        self._declared.add(exchange.name)
        return True

    # ---------------------------------------------------------------- hearing

    @shielded
    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Hear what is said from now on. Raises StoreFault."""
        self._check_open()
        self._settle()
        made = _Ear(self._work, Plan(topics, self._names))
        made.begin(self._given)
        self._open.add(made)
        return made

    def _settle(self) -> None:
        """Have the server see what was said here: it is from before the subscription."""
        with self._turn():
            channel = self._channel
            if not self._is_said and channel is not None and channel.is_open and not self._send.is_blocked:
                # What is lost is heard by nobody, so neither by whoever subscribes now.
                with suppress(StoreUnavailable):
                    channel.call(methods.basic_qos(channel.number, 0), replies.BASIC_QOS_OK, _SAY_S)
            self._is_said = True

    def open(self) -> None:
        """Be ready; connections are made when they are needed."""
        self._is_open = True

    def _check_open(self) -> None:
        if not self._is_open:
            raise StoreUnavailable("the RabbitMQ broker is closed; call open() first")

    def close(self) -> None:
        """End all subscriptions. Idempotent."""
        self._is_open = False
        for subscription in list(self._open):
            subscription.close()
        channel, self._channel = self._channel, None
        if channel is not None:
            channel.close()


class _Turn:
    """One at a time, within a bound."""

    def __init__(self, lock: threading.Lock, where: str) -> None:
        self._lock = lock
        self._where = where

    def __enter__(self) -> None:
        if not self._lock.acquire(timeout=2 * _SAY_S):
            raise lost(f"the connection to {self._where} is in use all the time; try again", maybe_done=False)

    def __exit__(self, *_: object) -> None:
        # After a fork by another thread the lock is a new one, and free.
        with suppress(RuntimeError):
            self._lock.release()


class _Ear:
    """A subscription: one thread receives, any other may close it."""

    def __init__(self, link: AmqpLink, plan: Plan) -> None:
        self._link = link
        self._plan = plan
        self._channel: AmqpChannel | None = None
        self._words: deque[Deliver] = deque()
        self._bytes = 0
        self._counting = threading.RLock()
        """Guards, for moments, the words and their size."""
        self._lost = 0
        """How many letters were dropped since they waited for too long."""
        self._news: Awaited | None = None
        """What the one who waits is woken by."""
        self._fault: Fault | None = None
        self._is_closed = False
        self._receiving = threading.Lock()

    def begin(self, given: set[str]) -> None:
        """Listen from now on. Exchanges that turn out not to be ours to declare are added to `given`. Raises StoreFault."""
        is_taken = False
        for attempt in range(_TRIES):
            # A channel that was refused something is closed; the next one has the faults of its own.
            channel = self._link.open_channel(lambda event, turn=attempt: self._hear(event, turn))  # type: ignore[misc]
            self._turn = attempt
            self._fault = None
            try:
                channel.calls(self._asks(channel.number, given, is_taken))
            except (ChannelRefused, StoreMisconfigured) as exc:
                if attempt + 1 == _TRIES or not (_is_given(exc) or _is_locked(exc)):
                    raise
                is_taken = is_taken or _is_locked(exc)
                given.update(binding.exchange.name for binding in self._plan.bindings if _is_given(exc))
            except BaseException:
                channel.close()
                raise
            else:
                self._channel = channel
                return

    def _asks(self, number: int, given: set[str], is_taken: bool) -> list[tuple[bytes, replies.Kind]]:
        plan = self._plan
        queue = plan.queue(random_id(), is_taken)
        exchanges = dict.fromkeys(binding.exchange for binding in plan.bindings)
        asks = [
            (
                methods.exchange_declare(number, each.name, each.kind, durable=each.durable),
                replies.EXCHANGE_DECLARE_OK,
            )
            for each in exchanges
            if each.name not in given
        ]
        declare = methods.queue_declare(
            number, queue, durable=False, exclusive=True, auto_delete=True, arguments=plan.arguments
        )
        asks.append((declare, replies.QUEUE_DECLARE_OK))
        for binding in plan.bindings:
            bind = methods.queue_bind(number, queue, binding.exchange.name, binding.routing_key)
            asks.append((bind, replies.QUEUE_BIND_OK))
        asks.append((methods.basic_consume(number, queue, _TAG, no_ack=True), replies.BASIC_CONSUME_OK))
        return asks

    _turn = 0

    def _hear(self, event: Heard, turn: int) -> None:
        """On the thread that reads, whichever that is: it must not be kept."""
        if turn != self._turn:
            return
        if type(event) is Deliver:
            words = self._words
            with self._counting:
                words.append(event)
                self._bytes += len(event.body)
                while len(words) > _WAITING_MAX or self._bytes > _WAITING_BYTES_MAX:
                    self._bytes -= len(words.popleft().body)
                    self._lost += 1
        elif isinstance(event, Ended):
            self._fault = event.fault
        else:
            # The server has ended the subscription: the queue was deleted, or its node is down.
            self._fault = lost(f"{self._link.where} has deleted the queue of a subscription", maybe_done=False)
        news = self._news
        if news is not None:
            news.resolve()

    def receive(self, wait_s: float) -> Sequence[tuple[str, bytes]]:
        """What was said, in order; empty after about `wait_s`, or when closed. Raises StoreFault."""
        deadline = time.monotonic() + wait_s
        link = self._link
        with self._receiving:
            while not self._is_closed:
                if not self._words and not link.attended:
                    self._look()
                if (got := self._told()) or self._is_closed:
                    return got
                left_s = deadline - time.monotonic()
                if self._fault is not None:
                    raise copy_of(self._fault)
                if left_s <= 0:
                    return ()
                self._news = news = Awaited()
                # What came before that was set has woken nobody.
                if not self._has_news():
                    with suppress(StoreUnavailable):  # told to the channel, too
                        link.wait(news, time.monotonic() + min(left_s, _LOOK_S), leads=not link.attended)
        return ()

    def _has_news(self) -> bool:
        return bool(self._words) or self._fault is not None or self._is_closed

    def _look(self) -> None:
        """Read what is there, and keep the connection alive: nobody else does."""
        with suppress(StoreUnavailable):
            self._link.pump()
        self._link.beat()

    def _told(self) -> list[tuple[str, bytes]]:
        words = self._words
        with self._counting:
            taken = [words.popleft() for _ in range(min(len(words), _WORDS_MAX))]
            self._bytes -= sum(len(deliver.body) for deliver in taken)
            dropped, self._lost = self._lost, 0
        got: list[tuple[str, bytes]] = []
        for deliver in taken:
            topic = self._plan.topic_of(deliver.exchange, deliver.routing_key)
            if topic is not None:
                # What cannot be read says nothing.
                with suppress(ProtocolError):
                    got.append((topic, letter_in(deliver)))
        if dropped:
            text = "%d letters of a broadcast were lost: they come faster than they are received"
            log.warning(text, dropped, extra={"action": "letters_lost"})
        return got

    def close(self) -> None:
        """Stop listening. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        news = self._news
        if news is not None:
            # Whoever waits and reads sees it when the answer to what follows has come.
            news.resolve()
        channel = self._channel
        if channel is not None:
            with suppress(*StoreFault):
                channel.close()


def _unheard(event: Heard) -> None:
    """Nothing is told on a channel that only says something; its end is seen at the next use."""


def _is_given(exc: BaseException) -> bool:
    """Whether something is there as others have made it, or may not be made."""
    return getattr(exc, "code", 0) == PRECONDITION_FAILED or f"{ACCESS_REFUSED} " in str(exc)


def _is_locked(exc: BaseException) -> bool:
    """Whether another connection has the queue, maybe a dead one that the server has not noticed yet."""
    return getattr(exc, "code", 0) == RESOURCE_LOCKED
