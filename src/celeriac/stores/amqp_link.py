"""A connection that all threads share: many channels, many who wait, one at a time who reads for all of them.

Who waits for an answer reads, unless somebody does already, and takes to everybody what is theirs. So no thread of its
own is needed, and an answer costs no switch between threads.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Sequence
from contextlib import suppress

from celeriac.model.shield import shielded
from celeriac.stores.amqp_address import AmqpAddress
from celeriac.stores.amqp_beats import beater
from celeriac.stores.amqp_bell import Bell
from celeriac.stores.amqp_channel import AmqpChannel, Ask, Awaited, Heard, OnEvent, Reply
from celeriac.stores.amqp_connection import CLOSE_S, Connection
from celeriac.stores.amqp_dial import Dialled, dial
from celeriac.stores.amqp_errors import copy_of, lost
from celeriac.stores.amqp_handshake import Who
from celeriac.stores.faults import StoreFault, StoreUnavailable
from celeriac.wire.amqp import methods, replies
from celeriac.wire.amqp.frames import Method

# A server that says nothing for so many of the agreed intervals is dead.
_SILENT_BEATS = 2.0
# Beats go out at half the interval, so that one may be late.
_BEATS_EACH = 2.0
# Where not even a beat goes out, nothing does; and who beats has more connections to look after.
_BEAT_WRITE_S = 1.0
# A wait that ends with the bound began a moment before the question was noted.
_NEARLY = 0.9
# So long is looked for what has come already, before it is taken for missing: who was held up has not read it yet.
_MOMENT_S = 0.05
# Of the time that one answer may take: all of a long list, such as what delays messages, which a busy server makes in many
# seconds. As long as it goes on answering it is not given up before.
_LONG_LIST = 10


class AmqpLink(Connection):
    """Opened at first use and again after each loss, as another connection with another `epoch`; channels are of one
    epoch. Any thread; out of reach of time limits; every wait has a bound.

    What arrives is handed to the channels' owners (`on_event`) on whatever thread reads. There they must not wait for
    the server, and may send.
    """

    def __init__(self, address: AmqpAddress, name: str, heartbeat_s: float | None = None) -> None:
        """`heartbeat_s` in place of the address's; 0 for none."""
        super().__init__(address, name)
        if heartbeat_s is not None:
            self.heartbeat_s = heartbeat_s
        self.spare: AmqpLink | None = None
        """A link to the same place whose connection is taken over, as long as nobody uses it, in place of a new one."""
        _links.add(self)

    # ---------------------------------------------------------------- open, close

    @shielded
    def open(self, timeout_s: float | None = None) -> None:
        """Connect, unless connected. Raises StoreUnavailable, StoreMisconfigured, within the connect timeout."""
        if self.is_open:
            return
        bound_s = min(timeout_s or self.patience.greeting_s, self.patience.greeting_s)
        deadline = time.monotonic() + bound_s
        me = threading.get_ident()
        if self._opener == me or not self._opening.acquire(timeout=bound_s):
            raise lost(f"the connection to {self.where} is being opened by somebody else; try again", maybe_done=False)
        self._opener = me
        try:
            while self._sock is not None and not self.is_open:
                # Somebody has to tell the others first that the one before is lost.
                self._bury(deadline)
            if self._sock is None:
                who = Who(self.name, self.heartbeat_s)
                unused = self.spare._give_away() if self.spare is not None else None  # noqa: SLF001 - one of us
                try:
                    self._install(unused or dial(self.address, self._endpoint, who, deadline))
                finally:
                    self.patience.was_greeted(time.monotonic() < deadline)
                if self.beat_s:
                    beater.look_after(self)
        finally:
            self._opener = 0
            self._opening.release()

    def _give_away(self) -> Dialled | None:
        """The connection, if nobody uses it; then this link has none."""
        if not self._reading.take():
            return None
        try:
            with suppress(StoreUnavailable):
                self._read(0.0)
            dialled = self._dialled
            with self._writing, self._mutex:
                if dialled is None or not self.is_open or self._channels or self._events:
                    return None
                self._forget_socket()
            return dialled
        finally:
            self._reading.give()

    @shielded
    def close(self) -> None:
        """Say goodbye and close the connection; the next use opens it again. Idempotent; never raises."""
        sock = self._sock
        if sock is not None:
            self._doom = self._doom or lost(f"the connection to {self.where} was closed here", maybe_done=False)
            with suppress(*StoreFault):
                self._write_raw(sock, methods.connection_close(), CLOSE_S)
                deadline = time.monotonic() + CLOSE_S
                while self._sock is sock and time.monotonic() < deadline:
                    self._reading.watch(deadline, self.where)
            sock.shut()
            self._settle_doom()
        if self._bell is not None:
            bell, self._bell = self._bell, None
            bell.close()

    def forget_parent(self) -> None:
        """In a forked child: own nothing of the parent's, whatever its threads were at. Done by itself after a fork."""
        sock = self._sock
        for channel in self._channels.values():
            channel.is_open = False
            channel.awaited.clear()
        self._fresh()
        self.attended = False
        self.blocked_by = ""
        if sock is not None:
            sock.close()
        if self._bell is not None:
            bell, self._bell = self._bell, None
            bell.close()

    # ---------------------------------------------------------------- channels

    @shielded
    def open_channel(self, on_event: OnEvent, timeout_s: float | None = None) -> AmqpChannel:
        """A new channel, on a new connection if there is none; `on_event` hears what comes unasked, and `Ended` once
        unless its owner closes it. Raises StoreUnavailable, StoreMisconfigured."""
        if self._sock is not None:
            # It may have been lost long ago, and nobody has looked since.
            with suppress(StoreUnavailable):
                self._read_here()
        self.open(timeout_s)
        channel = self._new_channel(on_event)
        self.exchange(channel, ((methods.channel_open(channel.number), replies.CHANNEL_OPEN_OK),), timeout_s)
        return channel

    def _new_channel(self, on_event: OnEvent) -> AmqpChannel:
        with self._mutex:
            if self._sock is None:
                raise self._not_open()
            number = next((n for n in range(1, self._channels_max + 1) if n not in self._channels), 0)
            if not number:
                raise lost(f"all {self._channels_max} channels to {self.where} are in use", maybe_done=False)
            channel = self._channels[number] = AmqpChannel(self, number, self.epoch, on_event)
        return channel

    @shielded
    def close_channel(self, channel: AmqpChannel) -> None:
        """As `AmqpChannel.close`."""
        if not channel.is_open:
            return
        ask = (methods.channel_close(channel.number), replies.CHANNEL_CLOSE_OK)
        with suppress(*StoreFault):
            self.exchange(channel, (ask,), None, last=True)

    @shielded
    def exchange(
        self, channel: AmqpChannel, asks: Sequence[Ask], timeout_s: float | None = None, last: bool = False
    ) -> list[Reply]:
        """As `AmqpChannel.calls`; with `last` nothing can be said on the channel after it."""
        now = time.monotonic()
        bound_s = timeout_s or self.patience.answer_s(now)
        deadline = now + (timeout_s or bound_s * _LONG_LIST)
        awaited = [Awaited(expects) for _, expects in asks]
        self._say(channel, b"".join([frames for frames, _ in asks]), bound_s, awaited, last)
        try:
            for each in awaited:
                if not each.done:
                    self.answer(each, min(deadline, time.monotonic() + bound_s), bound_s)
        except BaseException as exc:
            if any(each.expects == replies.BASIC_GET_OK and not each.done for each in awaited):
                self.drop(channel, exc)
            raise
        for each in awaited:
            if each.fault is not None:
                raise copy_of(each.fault)
            if type(each.reply) is Method:
                self.check_readable(each.reply)
        return [each.reply for each in awaited if each.reply is not None]

    def answer(self, awaited: Awaited, deadline: float, bound_s: float) -> None:
        """Return when that is done, with a fault perhaps. Raises StoreUnavailable when it is not by `deadline`, which was
        `bound_s` away; and when the server says nothing at all: then the connection is given up."""
        patience = self.patience
        now = time.monotonic()
        if not awaited.done:
            self._asked_at = self._asked_at or now
        while not (
            self.wait(awaited, min(deadline, now + patience.silence_s / 2))
            or self.wait(awaited, time.monotonic() + _MOMENT_S)
        ):
            now = time.monotonic()
            sock, asked_at, alarm = self._sock, self._asked_at, self.blocked_by
            is_silent = bool(asked_at) and now - asked_at >= _NEARLY * patience.silence_s
            if is_silent or now >= deadline:
                text = f"{self.where} did not answer within {min(bound_s, patience.silence_s):.3g} s"
                hint = f"it has an alarm: {alarm}" if alarm else "if it is only busy, raise broker_connection_timeout"
                made = lost(f"{text}; {hint}", maybe_done=True)
                if is_silent and not alarm and sock is not None:
                    patience.was_silent()
                    self._fail(sock, made)
                    raise copy_of(made)
                if now >= deadline:
                    patience.was_in_vain(now)
                    raise made
            self._ask_for_life()
        if not isinstance(awaited.fault, StoreUnavailable):
            patience.was_answered()

    def _ask_for_life(self) -> None:
        """Have the server say something, whatever it is that keeps it from answering the rest."""
        if self._writing.is_taken():
            return
        with suppress(*StoreFault):
            channel = self._new_channel(_ignore)
            frames = methods.channel_open(channel.number) + methods.channel_close(channel.number)
            answers = (Awaited(replies.CHANNEL_OPEN_OK), Awaited(replies.CHANNEL_CLOSE_OK))
            try:
                self._say(channel, frames, _BEAT_WRITE_S, answers, True)
            except StoreFault:
                with self._mutex:
                    if self._channels.get(channel.number) is channel:
                        del self._channels[channel.number]

    def drop(self, channel: AmqpChannel, why: BaseException | None = None) -> None:
        """Close a channel without waiting: a message that comes to nobody must not stay with it. Never raises."""
        if isinstance(why, StoreUnavailable):
            channel.fault = why
        with suppress(*StoreFault):
            close = Awaited(replies.CHANNEL_CLOSE_OK)
            self._say(channel, methods.channel_close(channel.number), CLOSE_S, (close,), True)

    @shielded
    def send(
        self, channel: AmqpChannel, frames: bytes, timeout_s: float | None = None, answers: Sequence[Awaited] = ()
    ) -> None:
        """As `AmqpChannel.send`."""
        self._say(channel, frames, timeout_s or self.patience.answer_s(time.monotonic()), answers, False)

    # ---------------------------------------------------------------- reading

    def fileno(self) -> int:
        """A descriptor that stays the same as long as this is not closed; readable when something came that nobody has
        read, or that another thread has handed out: ``pump(attending=True)`` then. Raises
        StoreUnavailable where none can be had."""
        with self._mutex:
            if self._bell is None:
                self._bell = Bell()
                if self._sock is not None:
                    self._bell.watch(self._sock.fd)
            return self._bell.fileno()

    def ring(self) -> None:
        """Make the descriptor readable."""
        bell = self._bell
        if bell is not None:
            bell.ring()

    @shielded
    def pump(self, wait_s: float = 0.0, attending: bool = False) -> bool:
        """Read what is there and hand it out, waiting for it until `wait_s` is over; True if owners were told something.
        Where another thread reads, or does whenever something comes, this one waits for that. Raises StoreUnavailable
        if the connection is lost; what came before that was handed out.

        Who waits at the descriptor is `attending`: that clears it, and what this very thread hands out does not ring.
        """
        if attending:
            self._attendant = threading.get_ident()
            bell = self._bell
            if bell is not None:
                bell.clear()
        if wait_s <= 0:
            return self._read_here()
        told = self._reading.watch(time.monotonic() + wait_s, self.where, leads=not self.attended)
        if told.fault is not None:
            raise copy_of(told.fault)
        return told.done

    @shielded
    def beat(self) -> bool:
        """Keep the connection alive, and see whether the server lives; to be called each second or so by somebody whom
        nothing holds up. Where nobody does, a thread of the process does at times. False if there is no connection; never
        raises."""
        self.beaten_at = time.monotonic()
        if not self.is_open:
            self._settle_doom()
            return False
        try:
            self._read_here()
            sock, now = self._sock, time.monotonic()
            if sock is None:
                return False
            if self.beat_s and now - self._heard_at > _SILENT_BEATS * self.beat_s:
                self._fail(
                    sock, lost(f"{self.where} has said nothing for {now - self._heard_at:.0f} s", maybe_done=True)
                )
            elif self.beat_s and now - self._said_at >= self.beat_s / _BEATS_EACH and not self._writing.is_taken():
                self._write_raw(sock, methods.BEAT, min(self.beat_s, _BEAT_WRITE_S))
        except StoreFault:
            return False
        return self.is_open


def _ignore(_: Heard) -> None:
    """Nothing comes unasked on a channel that is closed as soon as it is open."""


_links: weakref.WeakSet[AmqpLink] = weakref.WeakSet()


def _forget_in_child() -> None:
    for link in list(_links):
        link.forget_parent()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_in_child)
