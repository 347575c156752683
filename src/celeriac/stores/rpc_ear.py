"""What hears of results that are sent as replies: one queue per process, read over one connection while somebody waits.

The queue is named in the messages of tasks that this process sends, so it is there before the first of them
(`RpcEar.reach`). Results lie in it until somebody waits; from then on the server sends them as they come. It is not
deleted with the connection, and what was on its way then was not acknowledged: it comes again, and once more does no harm.

Whether all that was in the queue has come is asked by a fence: an empty message to ourselves, which comes out behind it.
The same shows that the server and the queue are still there.
"""

from __future__ import annotations

import select
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from celeriac.model.ids import random_id
from celeriac.model.message import Record
from celeriac.model.shield import shielded
from celeriac.model.states import SUCCESS
from celeriac.stores.amqp_address import AmqpAddress
from celeriac.stores.amqp_channel import AmqpChannel, Heard
from celeriac.stores.amqp_declare import Declarer
from celeriac.stores.amqp_errors import lost
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.faults import StoreFault, StoreRejected, StoreUnavailable
from celeriac.stores.rpc_kept import Kept
from celeriac.stores.rpc_replies import fence, reply_in
from celeriac.wire.amqp import methods, replies
from celeriac.wire.amqp.frames import Deliver
from celeriac.wire.amqp.publishing import publish_frames
from celeriac.wire.result_formats import JSON_ONLY, ResultFormats

_SILENCE_S = 10.0
"""Who waits and has heard nothing for so long asks whether the server is there."""
_PATIENCE_S = 3.0
"""So long it has time to answer that."""
_LOOK_S = 1.0
"""While the server takes no messages, nothing can be asked: then it is looked so often whether it does again."""
_EXPIRES_S = 86400.0
"""The queue of a process that ended without a word is deleted after so long, where results never expire."""
_EXPIRES_S_MIN = 60.0
_CONNECT_FIRST_S = 0.05
"""Pause after a connection was lost or could not be made; it doubles."""
_CONNECT_LAST_S = 1.0
_DIAL_S_MIN = 1.0
"""Who waits for less all the same tries for so long: else nobody who waits in short steps would ever be connected."""
_OUTAGE_S_MAX = 60.0
"""A server that is away for longer is not waited for: who waits is told."""
_UNACKED_MAX = 256
"""So many messages may come once more when the connection is lost."""
_WRITE_S = 1.0
_CLOSE_S = 1.0


class RpcEar:
    """An `Ear` of the mailbox; all methods but `dial` and `reach` are called with its lock held.

    :param expires_s: how long results matter; None: for ever
    :param wanted: the ids that are wanted, as long as they are
    :param tell: takes each record that is heard of
    :param is_replicated: whether the queue is a quorum queue
    :param formats: the serializers that replies may be written in
    """

    kind = "rpc"

    def __init__(
        self,
        address: AmqpAddress,
        expires_s: float | None,
        wanted: Mapping[str, object],
        tell: Callable[[Record], None],
        is_replicated: bool = False,
        formats: ResultFormats = JSON_ONLY,
    ) -> None:
        self.connect_timeout_s = address.connect_timeout_s
        self.queue = random_id()
        """Its name: what messages have as `reply_to`."""
        self.kept = Kept(wanted, expires_s)
        # Nobody beats while nobody waits; a fence does more than a beat.
        self.link = AmqpLink(address, "celeriac-results", 0.0)
        self._declarer = Declarer(self.link)
        self._tell = tell
        self._is_replicated = is_replicated
        self._formats = formats
        self._expires_s = max(_EXPIRES_S_MIN, expires_s or _EXPIRES_S)
        self._is_expiring = bool(expires_s)
        self._reached_until = 0.0
        """Until then the queue is known to be there."""
        self._look_at = 0.0
        """When to see whether the connection is still there, before something is sent."""
        self._reaching = threading.Lock()
        self._channel: AmqpChannel | None = None
        self._heard: AmqpChannel | None = None
        """The one on which results come. Who only declares the queue may have opened another one since."""
        self._consumes = False
        self._events: deque[tuple[int, Heard]] = deque()
        """What came, whatever thread has read it, with the number of the subscription."""
        self._subscription = 0
        self._dials = 0
        self.answered = 0
        self._asked = 0
        self._tag = 0
        """The last message on this channel."""
        self._unacked = 0
        self._fences: deque[tuple[int, float]] = deque()
        """Numbers that are under way, and when they are overdue."""
        self._heard_at = 0.0
        self._down_since: float | None = None
        self._down_pause_s = _CONNECT_FIRST_S
        self._dial_at = 0.0

    # ---------------------------------------------------------------- the queue

    @property
    def is_reached(self) -> bool:
        """True if the queue was declared."""
        return self._reached_until > 0.0

    def reach(self) -> None:
        """Have the queue, before a message names it. Cheap when it is there. Any thread.

        Raises StoreUnavailable, StoreMisconfigured.
        """
        now = time.monotonic()
        if now >= self._look_at:
            # Nobody reads while nobody waits. A server that comes back may be another one, without the queue.
            self._look_at = now + _LOOK_S
            with suppress(StoreUnavailable):
                self.link.pump()
        channel = self._channel
        if now >= self._reached_until or channel is None or not channel.is_open:
            self._reach(self.connect_timeout_s)
            # Whoever waits is to look at what this thread may have read for it.
            self.link.ring()

    @shielded
    def _reach(self, timeout_s: float) -> AmqpChannel:
        # A signal handler that comes back into its own thread's declaring must not wait for itself.
        if not self._reaching.acquire(timeout=timeout_s):
            raise lost(f"the queue of results at {self.link.where} is being declared; try again", maybe_done=False)
        try:
            channel = self._channel
            is_new = channel is None or not channel.is_open
            if channel is None or is_new:
                self._subscription = number = self._subscription + 1
                channel = self.link.open_channel(lambda event: self._events.append((number, event)), timeout_s)
                self._channel = channel
            now = time.monotonic()
            if is_new or now >= self._reached_until:
                arguments: dict[str, object] = {"x-expires": round(self._expires_s * 1000)}
                if self._is_expiring:
                    # A process that sends for months, and asks for nothing, must not fill its server.
                    arguments["x-message-ttl"] = arguments["x-expires"]
                if self._is_replicated:
                    arguments["x-queue-type"] = "quorum"
                frames = methods.queue_declare(channel.number, self.queue, arguments=arguments)
                channel.call(frames, replies.QUEUE_DECLARE_OK, timeout_s)
                if self._is_replicated and now >= self._reached_until:
                    self._declarer.flush()
                # To declare it counts as a use: it is not forgotten while this process sends.
                self._reached_until = now + self._expires_s / 2
            return channel
        finally:
            # After a fork by another thread the lock is a new one, and free.
            with suppress(RuntimeError):
                self._reaching.release()

    # ---------------------------------------------------------------- asking

    def ask(self, ids: Sequence[str], at_once: bool) -> int:
        """Tell those that are here; with `at_once`, `answered` grows when all that the server had has come, too."""
        self._asked += 1
        is_here = bool(ids)
        for task_id in ids:
            record = self.kept.get(task_id)
            if record is not None:
                self._tell(record)
            is_here = is_here and record is not None and record.state == SUCCESS  # nothing replaces it
        if at_once and self.answered == self._asked - 1 and (is_here or self.link.is_blocked or not self.is_reached):
            # Nothing could be asked, or nothing is to be.
            self.answered = self._asked
        elif at_once:
            self._ask_server()
        return self._asked

    def _ask_server(self) -> None:
        """Send a fence, if there is a connection; else it is sent as soon as there is one."""
        channel = self._channel
        if not self._consumes or channel is None:
            return
        properties = fence(self._asked)
        frames = publish_frames(channel.number, "", self.queue, properties, b"", self.link.frame_max, mandatory=True)
        try:
            channel.send(frames, _WRITE_S)
        except StoreUnavailable:
            self.hang_up()
        else:
            self._fences.append((self._asked, time.monotonic() + _PATIENCE_S))

    def leave(self, ids: Iterable[str]) -> None:
        """Nothing to do: all that names this process comes here."""

    def look_again(self) -> float:
        """Ask whether the server is there, if nothing was heard for long; when it is time again."""
        now = time.monotonic()
        if not self._consumes:
            return self._dial_at
        if self._unacked and not self._has_more():
            # Nobody is to be kept waiting by it, so it is said when there is nothing else to do.
            self.acknowledge()
        if self.link.is_blocked:
            self._fences.clear()
            self.answered = self._asked
            return now + _LOOK_S
        if self._fences:
            if now < self._fences[0][1]:
                return self._fences[0][1]
            self.link.close()
            self.hang_up()
        elif now >= self._heard_at + _SILENCE_S:
            self._ask_server()
        return self._due_at()

    def _has_more(self) -> bool:
        poll = select.poll()
        poll.register(self.link.fileno(), select.POLLIN)
        return bool(poll.poll(0))

    def _due_at(self) -> float:
        if not self._consumes:
            return self._dial_at
        return self._fences[0][1] if self._fences else self._heard_at + _SILENCE_S

    # ---------------------------------------------------------------- hearing

    def fileno(self) -> int | None:
        """The connection's."""
        return self.link.fileno() if self._consumes else None

    def take_in(self) -> None:
        """Keep and tell all that has come."""
        if not self._consumes:
            return
        try:
            self.link.pump(attending=True)
        except StoreUnavailable:
            self._sort()
            self.hang_up()
        else:
            self._sort()
            if self._channel is not self._heard:
                self.hang_up()

    def _sort(self) -> None:
        events = self._events
        gone, tag = False, 0
        while events:
            number, event = events.popleft()
            if type(event) is Deliver:
                if number == self._subscription:
                    tag = event.delivery_tag
                told = reply_in(event.header, event.body, self._formats)
                if type(told) is Record:
                    if self.kept.put(told):
                        self._tell(told)
                elif type(told) is int:
                    self._passed(told)
            elif number == self._subscription:
                # The channel or the subscription ended, or the fence came back: the queue is gone.
                gone = True
            self._heard_at = time.monotonic()
        if tag:
            self._unacked += tag - self._tag
            self._tag = tag
            if self._unacked >= _UNACKED_MAX:
                self.acknowledge()
        if gone:
            self._reached_until = min(self._reached_until, time.monotonic())
            self.hang_up()

    def acknowledge(self) -> None:
        """What has come so far need not come again."""
        channel, unacked, self._unacked = self._channel, self._unacked, 0
        if unacked and self._consumes and channel is not None:
            with suppress(*StoreFault):  # then it comes again
                channel.send(methods.basic_ack(channel.number, self._tag, multiple=True), _WRITE_S)

    def _passed(self, number: int) -> None:
        # A number that was never asked is somebody else's.
        if number <= self._asked:
            self.answered = max(self.answered, number)
        while self._fences and self._fences[0][0] <= number:
            self._fences.popleft()

    # ---------------------------------------------------------------- the connection

    def dial(self, wait_s: float) -> AmqpChannel | None:
        """A channel on which results come; `be_connected` puts it to use. Without the lock, by one thread."""
        timeout_s = max(wait_s, _DIAL_S_MIN)
        try:
            channel = self._reach(timeout_s)
            # Another name each time: the server may still know the one before, on the same channel.
            self._dials += 1
            frames = methods.basic_consume(channel.number, self.queue, f"results-{self._dials}")
            channel.call(frames, replies.BASIC_CONSUME_OK, timeout_s)
        except (StoreUnavailable, StoreRejected) as exc:
            if isinstance(exc, StoreRejected):
                self._reached_until = min(self._reached_until, time.monotonic())
            self._be_down()
            if self._down_since is not None and time.monotonic() - self._down_since > _OUTAGE_S_MAX:
                raise
            return None
        return channel

    def be_connected(self, link: AmqpChannel) -> None:
        """Results come on this channel from now on."""
        self._channel = self._heard = link
        self._consumes = True
        self._tag = self._unacked = 0
        self._heard_at = time.monotonic()
        self._down_since, self._down_pause_s = None, _CONNECT_FIRST_S
        self._sort()
        if self.answered < self._asked:
            self._ask_server()

    def hang_up(self) -> None:
        """No results come from now on; what is wanted stays wanted."""
        if self._consumes:
            self._consumes = False
            self._be_down()
        self._fences.clear()

    def close(self) -> None:
        """Delete the queue and close the connection. Idempotent; never raises."""
        channel = self._channel
        if self.is_reached and channel is not None and channel.is_open and not self.link.is_blocked:
            # One that cannot be deleted now expires.
            with suppress(*StoreFault):
                channel.call(methods.queue_delete(channel.number, self.queue), replies.QUEUE_DELETE_OK, _CLOSE_S)
        self._consumes = False
        self._unacked = 0
        self._channel = None
        self.link.close()
        self._reached_until = 0.0
        self._fences.clear()
        self._events.clear()
        self.kept.clear()
        self.answered = self._asked
        self._down_since, self._down_pause_s, self._dial_at = None, _CONNECT_FIRST_S, 0.0

    def _be_down(self) -> None:
        now = time.monotonic()
        if self._down_since is None:
            self._down_since = now
        self._dial_at = now + self._down_pause_s
        self._down_pause_s = min(2 * self._down_pause_s, _CONNECT_LAST_S)
