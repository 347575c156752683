"""A channel: one conversation on a connection that has many."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from celeriac.stores.amqp_errors import Fault, copy_of, lost
from celeriac.wire.amqp import methods
from celeriac.wire.amqp.frames import Confirmed, Deliver, Event, Got, Method, Returned
from celeriac.wire.amqp.replies import BASIC_GET_EMPTY, BASIC_GET_OK, Kind


class Ended(NamedTuple):
    """The last that a channel's owner hears: the server has closed it, or the connection is lost."""

    channel: int
    fault: Fault


Reply = Method | Got
Heard = Deliver | Returned | Confirmed | Method | Ended
"""What an owner is told unasked. Methods are those that answer nothing: a consumer that the server has cancelled."""
OnEvent = Callable[[Heard], None]
Ask = tuple[bytes, Kind]
"""Frames, and class and method of the answer to them."""


class Awaited:
    """An answer that somebody waits for."""

    __slots__ = ("done", "expects", "fault", "reply", "wake")

    def __init__(self, expects: Kind = (0, 0)) -> None:
        self.expects = expects
        self.done = False
        self.reply: Reply | None = None
        self.fault: Fault | None = None
        self.wake: Callable[[], None] | None = None
        """Set while a thread sleeps for it."""

    def resolve(self, reply: Reply | None = None, fault: Fault | None = None) -> None:
        """The answer is here, or will not come."""
        self.reply = reply
        self.fault = fault
        self.done = True
        wake = self.wake
        if wake is not None:
            wake()


class Carrier(Protocol):
    """The connection, as its channels see it."""

    where: str
    frame_max: int

    def exchange(
        self, channel: AmqpChannel, asks: Sequence[Ask], timeout_s: float | None = None, last: bool = False
    ) -> list[Reply]:
        """As `AmqpChannel.calls`; with `last` nothing can be said on the channel after it."""
        ...

    def send(
        self, channel: AmqpChannel, frames: bytes, timeout_s: float | None = None, answers: Sequence[Awaited] = ()
    ) -> None:
        """As `AmqpChannel.send`."""
        ...

    def close_channel(self, channel: AmqpChannel) -> None:
        """As `AmqpChannel.close`."""
        ...


class AmqpChannel:
    """Made by `AmqpLink.open_channel`. Any thread may use it; it is not opened again: its owner asks for a new one."""

    def __init__(self, link: Carrier, number: int, epoch: int, on_event: OnEvent) -> None:
        self.link = link
        self.number = number
        self.epoch = epoch
        """That of the connection it belongs to."""
        self.is_open = True
        self.fault: Fault | None = None
        """Why it is not open any more, if that was not our wish."""
        self.awaited: deque[Awaited] = deque()
        """Answers, in the order in which they come. Touched under the link's turn to write, and by who reads."""
        self.on_event = on_event

    def call(self, frames: bytes, expects: Kind, timeout_s: float | None = None) -> Reply:
        """One command and its answer; to ``expects=(60, 71)`` that is a `Got`, or the method 60.72.

        Raises StoreUnavailable; StoreRejected or StoreMisconfigured if the server refuses it, and the channel is closed.
        """
        return self.calls(((frames, expects),), timeout_s)[0]

    def calls(self, asks: Sequence[Ask], timeout_s: float | None = None) -> list[Reply]:
        """Several commands in one write, and their answers in this order. Raises as `call`, for the first that fails:
        those before it were carried out, those behind it were not. Each answer has the time of one, unless `timeout_s` is
        given: that is for all."""
        return self.link.exchange(self, asks, timeout_s)

    def send(self, frames: bytes, timeout_s: float | None = None, answers: Sequence[Awaited] = ()) -> None:
        """Write what has no answer, or `answers` that nobody waits for. Also from within `on_event`. Raises StoreUnavailable,
        or the channel's fault."""
        self.link.send(self, frames, timeout_s, answers)

    def close(self) -> None:
        """Close it, so that what it holds goes back. Idempotent; an error is none: it is closed then, too."""
        self.link.close_channel(self)

    def gone(self) -> Fault:
        """What to raise when it is not open."""
        if self.fault is not None:
            return copy_of(self.fault)
        return lost(f"a channel to {self.link.where} is closed", maybe_done=False)

    # ---------------------------------------------------------------- for the link, on the thread that reads

    def receive(self, event: Event) -> bool:
        """Take an event to who waits for it, or to the owner; True if it was the owner's."""
        if isinstance(event, (Method, Got)):
            wanted = BASIC_GET_OK if isinstance(event, Got) else (event.class_id, event.method_id)
            if self.awaited:
                expects = self.awaited[0].expects
                if expects == wanted or (expects == BASIC_GET_OK and wanted == BASIC_GET_EMPTY):
                    self.awaited.popleft().resolve(event)
                    return False
            if isinstance(event, Got):
                # Whoever asked has gone; nobody else is to have what only this channel holds.
                self.send(methods.basic_nack(self.number, event.delivery_tag, False, True))
                return False
        self.on_event(event)  # type: ignore[arg-type]  # beats are on channel 0, which is nobody's
        return True

    def end(self, fault: Fault) -> None:
        """It is over: for those who wait, and for the owner."""
        self.is_open = False
        self.fault = fault
        while self.awaited:
            self.awaited.popleft().resolve(fault=fault)
        self.on_event(Ended(self.number, fault))
