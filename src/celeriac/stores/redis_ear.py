"""The connection of those who wait for results: subscriptions and questions on one connection, in one write each.

A record's key is also the channel on which the record itself is told. So who wants one subscribes, and then looks once
for what was there before: in one write, since in the third version of the protocol both go over one connection. After a
loss of the connection all that is wanted is subscribed to and looked at again. Writers that tell nobody are found by
looking again, ever more rarely.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence

import hiredis
from msgspec import Struct

from celeriac.model.message import Record
from celeriac.model.states import READY_STATES
from celeriac.stores.faults import StoreUnavailable
from celeriac.stores.record_values import record_of
from celeriac.stores.redis_errors import ServerError
from celeriac.stores.redis_link import NOTHING, Link
from celeriac.stores.redis_results import RecordLayout

_LOOK_FIRST_S = 0.5
"""When to look for what nobody told, after a wait began; the pause doubles."""
_LOOK_LAST_S = 5.0
_LOOKED_MAX = 4096
"""So many ids the safety net looks up at once; the others next time."""
_CHUNK = 256
"""So many ids are asked for in one command, and large records among them are answered together."""
_WINDOW = 4
"""So many commands are under way: the server keeps the answers of those that have not been read."""
_CONNECT_FIRST_S = 0.05
"""Pause after a connection was lost or could not be made; it doubles."""
_CONNECT_LAST_S = 1.0
_DIAL_S_MIN = 1.0
"""Who waits for less all the same tries for so long: else nobody who waits in short steps would ever be connected."""
_OUTAGE_S_MAX = 60.0
"""A server that is away for longer is not waited for: who waits is told. Above a failover and the start of a large one."""


class _Question(Struct):
    """A look that is under way."""

    ids: list[str]
    number: int
    """Of the wait that asked; 0 for nobody's."""
    due_at: float
    """When the answer is overdue."""


class RedisEar:
    """An `Ear` of the mailbox. All methods are called with one lock held, but `dial`.

    :param wanted: the ids that are wanted, as long as they are
    :param tell: takes each record that is heard of
    """

    kind = "Redis"

    def __init__(self, layout: RecordLayout, wanted: Mapping[str, object], tell: Callable[[Record], None]) -> None:
        self._layout = layout
        self.connect_timeout_s = layout.address.connect_timeout_s
        self._key_len = len(layout.task_prefix)
        self._wanted = wanted
        self._tell = tell
        self.link: Link | None = None
        self.answered = 0
        """The number of the last wait whose first look was answered."""
        self._asked = 0
        self._subscribed: set[str] = set()
        self._seen: list[Record] = []
        """What was there when the present connection was made."""
        self._queue: deque[tuple[list[str], int]] = deque()
        """Questions that are not under way yet."""
        self._questions: deque[_Question] = deque()
        self._round: list[str] = []
        """What the safety net is still to look up in this round."""
        self._pause_s = _LOOK_FIRST_S
        self._look_at = 0.0
        self._down_since: float | None = None
        self._down_pause_s = _CONNECT_FIRST_S
        self._dial_at = 0.0

    # ---------------------------------------------------------------- asking

    def ask(self, ids: Sequence[str], at_once: bool = False) -> int:
        """Listen to these, and look them up once; the number that `answered` will have then."""
        self._asked += 1
        look_at = time.monotonic() + _LOOK_FIRST_S
        if len(ids) >= len(self._wanted):  # nobody else waits
            self._look_at = look_at
        self._look_at = min(self._look_at, look_at)
        self._pause_s = _LOOK_FIRST_S
        if self.link is not None:  # else all that is wanted is asked for as soon as there is one
            self._enqueue(ids, self._asked)
            self._pump()
        return self._asked

    def leave(self, ids: Iterable[str]) -> None:
        """Listen to these no longer."""
        gone = [task_id for task_id in ids if task_id in self._subscribed]
        if gone and self.link is not None:
            self._subscribed.difference_update(gone)
            keys = list(map(self._layout.key, gone))
            self._send([(b"UNSUBSCRIBE", *keys[start : start + _CHUNK]) for start in range(0, len(keys), _CHUNK)])

    def look_again(self) -> float:
        """The safety net, if it is time: ask for what is wanted once more, some of it each time; when it is time again."""
        now = time.monotonic()
        if self.link is not None and now >= self._look_at:
            self._look_again(self.link, now)
        if self.link is None:
            return self._dial_at
        return min(self._look_at, self._questions[0].due_at) if self._questions else self._look_at

    def _look_again(self, link: Link, now: float) -> None:
        if link.is_deposed():
            self.hang_up()  # the new master is dialled at once, and asked for all that is wanted
            return
        if not self._queue:
            if not self._round:
                self._round = list(self._wanted)
            self._enqueue(self._round[-_LOOKED_MAX:], 0)
            del self._round[-_LOOKED_MAX:]
        self._pause_s = min(self._pause_s * 2, _LOOK_LAST_S)
        self._look_at = now + self._pause_s
        self._pump()

    def _enqueue(self, ids: Sequence[str], number: int) -> None:
        for start in range(0, len(ids), _CHUNK):
            self._queue.append((list(ids[start : start + _CHUNK]), number if start + _CHUNK >= len(ids) else 0))

    def _pump(self) -> None:
        """Send questions, as many as may be under way."""
        while self._queue and len(self._questions) < _WINDOW and self.link is not None:
            ids, number = self._queue.popleft()
            ids = [task_id for task_id in ids if task_id in self._wanted]
            if not ids:
                continue  # nobody waits for the answer any more
            key = self._layout.key
            commands = [(b"MGET", *map(key, ids))]
            new = [task_id for task_id in ids if task_id not in self._subscribed]
            if new:
                self._subscribed.update(new)
                commands.insert(0, (b"SUBSCRIBE", *map(key, new)))
            self._questions.append(_Question(ids, number, time.monotonic() + self._layout.address.timeout_s))
            self._send(commands)

    def _send(self, commands: Sequence[Sequence[bytes]]) -> None:
        assert self.link is not None
        try:
            self.link.send(commands)
        except StoreUnavailable:
            self.hang_up()  # who reads dials again, and asks for everything

    # ---------------------------------------------------------------- hearing

    def fileno(self) -> int | None:
        """The connection's."""
        return None if self.link is None else self.link.fileno()

    def take_in(self) -> None:
        """Tell all that has come. A lost connection is given up; who reads dials again then. Raises the fault of a
        server that refuses."""
        link = self.link
        if link is None:
            return
        try:
            reply = link.receive(0.0)
            while reply is not NOTHING:
                self._sort(link, reply)
                reply = link.rest()
            if self._questions and self._questions[0].due_at <= time.monotonic():
                raise StoreUnavailable(f"{link.where} does not answer")
        except StoreUnavailable:
            self.hang_up()
        except BaseException:  # a refusal: trying again will not help
            self.hang_up()
            raise

    def _sort(self, link: Link, reply: object) -> None:
        if isinstance(reply, hiredis.PushNotification):
            kind, channel, data = reply
            if kind == b"message":
                task_id = channel[self._key_len :].decode("utf-8", "surrogatepass")
                if task_id in self._wanted:
                    self._tell(record_of(task_id, data, self._layout.formats))
            return
        if isinstance(reply, ServerError):
            raise link.fault(reply)
        assert isinstance(reply, list)
        question = self._questions.popleft()
        for task_id, value in zip(question.ids, reply, strict=True):
            if value is not None:
                self._tell(record_of(task_id, value, self._layout.formats))
        self.answered = max(self.answered, question.number)
        # Only an answer ends an outage: a server that loads its data takes connections.
        self._down_since, self._down_pause_s = None, _CONNECT_FIRST_S
        self._pump()

    # ---------------------------------------------------------------- the connection

    def dial(self, wait_s: float) -> Link | None:
        """A new connection, which `be_connected` puts to use; None if none can be had, in `wait_s` or a little more.
        Without the lock, by one thread.

        Raises StoreUnavailable when the server has been away for very long, StoreMisconfigured.
        """
        link = Link(self._layout.address, "celeriac-results")
        bound_s = max(wait_s, _DIAL_S_MIN)
        try:
            link.connect(bound_s)
            self._seen = self._look(link, bound_s)
            link.call("HELLO", "3", timeout_s=bound_s)
        except StoreUnavailable:
            link.close()
            self._be_down()
            if self._down_since is not None and time.monotonic() - self._down_since > _OUTAGE_S_MAX:
                raise
            return None
        except BaseException:
            link.close()
            raise
        return link

    def _look(self, link: Link, bound_s: float) -> list[Record]:
        """What is there of all that is wanted. A server hangs up on subscribers for whom too much waits (32 MB), large
        answers included; who has not subscribed yet gets them."""
        ends_at = time.monotonic() + bound_s
        wanted, found = list(self._wanted), list[Record]()
        for start in range(0, len(wanted), _CHUNK):
            ids = wanted[start : start + _CHUNK]
            values = link.call(b"MGET", *map(self._layout.key, ids), timeout_s=bound_s)
            found += [
                record_of(task_id, value, self._layout.formats)
                for task_id, value in zip(ids, values, strict=True)
                if value is not None
            ]
            if time.monotonic() > ends_at:
                break
        return found

    def be_connected(self, link: Link) -> None:
        """Use this connection, and ask for all that is wanted."""
        self.link = link
        seen, self._seen = self._seen, []
        for record in seen:
            self._tell(record)
        self._pause_s, self._look_at = _LOOK_FIRST_S, time.monotonic() + _LOOK_FIRST_S
        over = {record.id for record in seen if record.state in READY_STATES and record.id in self._wanted}
        if over:  # nobody asks for these again, but they may change
            self._subscribed |= over
            self._send([(b"SUBSCRIBE", *map(self._layout.key, over))])
        left = [task_id for task_id in self._wanted if task_id not in over]
        self._enqueue(left, self._asked)
        if not left:
            self.answered = self._asked
        self._pump()

    def hang_up(self) -> None:
        """Let go of the connection; what is wanted stays wanted."""
        link, self.link = self.link, None
        if link is not None:
            link.close()
            self._be_down()
        self._subscribed.clear()
        self._queue.clear()
        self._questions.clear()
        self._round.clear()

    def close(self) -> None:
        """Let go of the connection, and forget an outage: whoever asks next finds out for himself."""
        self.hang_up()
        self._down_since, self._down_pause_s, self._dial_at = None, _CONNECT_FIRST_S, 0.0

    def _be_down(self) -> None:
        now = time.monotonic()
        if self._down_since is None:
            self._down_since = now
        self._dial_at = now + self._down_pause_s
        self._down_pause_s = min(2 * self._down_pause_s, _CONNECT_LAST_S)
