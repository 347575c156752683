"""What tools do to queues on RabbitMQ.

The server tells of a queue how much of it is ready. What others hold, and what waits for its time, it tells nobody: here is
shown what this object holds.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from celeriac.model.message import DeadLetter, Depth, Message, Waiting, WaitingState
from celeriac.stores.amqp_channel import AmqpChannel, Heard
from celeriac.stores.amqp_dead import PARKED, DeadQueues, Letter, dead_queue
from celeriac.stores.amqp_errors import NOT_FOUND, ChannelRefused
from celeriac.stores.amqp_letters import Places
from celeriac.stores.amqp_link import AmqpLink
from celeriac.stores.amqp_publisher import AmqpPublisher
from celeriac.stores.amqp_state import AmqpState
from celeriac.stores.amqp_topology import Topology
from celeriac.wire.amqp import methods, replies

_UNPARK_EACH_S = 60.0
"""So often is looked at parked letters though their number is the same."""
_UNPARK_REST = 20
"""A look is followed by a rest of so many times its length: all workers look."""


class Queues(Protocol):
    """What is needed of the broker."""

    work: AmqpLink
    publisher: AmqpPublisher
    topology: Topology
    sending: Topology
    state: AmqpState
    dead_keep_s: float

    def known_queues(self) -> Iterable[str]:
        """Queues that this object has used."""
        ...

    def held(self, queue: str | None = None) -> Sequence[Waiting]:
        """What this object holds."""
        ...

    def settled(self) -> object:
        """Return when the server has seen all that was settled here."""
        ...

    def call_waiters(self) -> object:
        """Have everybody who waits here look."""
        ...


class _Seen(NamedTuple):
    """What the last look at parked letters saw."""

    letters: int
    tasks: frozenset[str]
    until: float
    """Monotonic: the same is not looked for again before."""
    rest_until: float


_NEVER_SEEN = _Seen(0, frozenset(), 0.0, 0.0)


class Admin:
    """The verbs of `BrokerAdmin`. Any thread."""

    def __init__(self, queues: Queues) -> None:
        self._queues = queues
        self._places = Places(queues.work, queues.publisher, queues.sending, queues.dead_keep_s)
        # On the connection for work, so that a worker that looks needs no other.
        self._parking = DeadQueues(queues.work, queues.topology)
        self._parked = _NEVER_SEEN
        self._named: set[str] = set()
        """Queues with dead letters that a tool has asked for by name."""

    # ---------------------------------------------------------------- looking

    def depth(self, queues: Sequence[str] = ()) -> list[Depth]:
        """Counts of the named queues, or of all known ones, sorted by name."""
        names = sorted(set(queues)) if queues else self._known()
        self._queues.settled()
        counts = self._places.counts(
            [*map(self._real, names), *(dead_queue(self._real(name)) for name in names), PARKED]
        )
        # A classic queue tells its count before it takes back what was just returned to it, and does that right afterwards.
        counts = self._places.counts(counts)
        parked: Counter[str] = Counter()
        if PARKED in counts and counts[PARKED].messages:
            self._places.visit(PARKED, _counting(parked))
        held = Counter(each.message.queue for each in self._queues.held())
        paused = self._queues.state.paused(names)
        found: list[Depth] = []
        for name in names:
            ready, dead = counts.get(self._real(name)), counts.get(dead_queue(self._real(name)))
            found.append(
                Depth(
                    name,
                    ready=0 if ready is None else ready.messages,
                    claimed=held[name],
                    dead=0 if dead is None else dead.messages,
                    parked=parked[self._real(name)],
                    paused=name in paused,
                )
            )
        return found

    def peek(self, queue: str, limit: int, state: WaitingState | None = None) -> list[Waiting]:
        """The next messages in the order of delivery, or those of one state. Those that are ready are nobody else's for
        that moment, and are marked by the server as delivered before."""
        views: list[Waiting] = []
        if limit > 0 and state in {None, "ready"}:
            self._queues.settled()
            for message, marks, _, _ in self._places.waiting(self._real(queue), limit):
                views.append(Waiting(message, "ready", None, marks.attempts, marks.crashes))
        if limit > len(views) and state in {None, "claimed"}:
            views += self._queues.held(queue)[: limit - len(views)]
        return views

    def dead(self, queue: str | None, limit: int) -> list[DeadLetter]:
        """Dead and parked letters, newest first; of all known queues when `queue` is None."""
        if limit <= 0:
            return []
        listed = _Newest(limit)
        whose = None if queue is None else self._real(queue)
        for place in self._dead_places(None if whose is None else [whose]):
            self._places.visit(place, listed.noting(whose))
        return listed.letters()

    def consumers(self, queue: str) -> int:
        """Return the number of consumers of a queue, 0 if it does not exist."""
        return sum(count.consumers for count in self._places.counts([self._real(queue)]).values())

    def notices(self) -> list[str]:
        """What who starts a worker should know."""
        return self._queues.state.notices()

    # ---------------------------------------------------------------- doing

    def purge(self, queue: str) -> int:
        """Delete what is ready; how many."""
        self._queues.settled()
        channel = self._queues.work.open_channel(_unheard)
        try:
            ask = methods.queue_purge(channel.number, self._real(queue))
            purged = replies.read_method(_method(channel, ask))
        except ChannelRefused as refused:
            if refused.code != NOT_FOUND:
                raise
            return 0
        finally:
            channel.close()
        assert isinstance(purged, replies.CountOk)
        return purged.messages

    def revive(self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = ()) -> int:
        """Put dead letters back on their queues with their crashes forgotten; how many."""
        if parked_tasks and not ids:
            return self._unpark(frozenset(parked_tasks))
        tasks, wanted = frozenset(parked_tasks), frozenset(ids)
        if not wanted:
            return 0
        return sum(
            self._places.visit(place, _one_of(wanted, tasks if place == PARKED else frozenset()), revive=True)
            for place in self._dead_places()
        )

    def drop(self, ids: Sequence[str]) -> int:
        """Delete dead letters for good; how many."""
        wanted = frozenset(ids)
        if not wanted:
            return 0
        return sum(self._places.visit(place, _one_of(wanted)) for place in self._dead_places())

    def pause(self, queue: str, paused: bool) -> None:
        """Stop or resume deliveries from a queue. Raises StoreRejected without a `state_backend`."""
        self._queues.state.pause(queue, paused)
        self._queues.call_waiters()

    def cancel(self, ids: Sequence[str], keep_s: float = 86400.0) -> None:
        """Mark tasks as cancelled, and put their parked letters back, to be ended. Without a `state_backend` nothing is
        done: the nodes that are told remember it."""
        state = self._queues.state
        if not state.keeps or not ids:
            return
        state.cancel(ids, keep_s)
        for place in self._dead_places([]):
            self._places.visit(place, _one_of(frozenset(ids)), revive=True)

    # ---------------------------------------------------------------- inside

    def _known(self) -> list[str]:
        """The queues of the app, and what this object has used; hold queues and the like are nobody's."""
        entities = self._queues.topology.entities
        names = {self._real(name) for name in self._queues.known_queues() if name}
        return sorted(names.union(entities.names()))

    def _real(self, queue: str) -> str:
        """What the server calls it."""
        entities = self._queues.topology.entities
        return entities.queue(queue).name if entities.knows(queue) else queue

    def _dead_places(self, queues: Sequence[str] | None = None) -> list[str]:
        """Where letters of these queues, or of all known ones, may lie. One that seems empty may be looked at by
        somebody else."""
        names = {*self._known(), *self._named} if queues is None else set(queues)
        places = {dead_queue(name): name for name in sorted(names)}
        found = list(self._places.counts([PARKED, *places]))
        self._named.update(places[place] for place in found if place in places)
        return found

    def _unpark(self, tasks: frozenset[str]) -> int:
        """Workers ask that all the time, and nearly always nothing is parked: then it costs one question."""
        seen, now = self._parked, time.monotonic()
        if now < seen.rest_until:
            return 0
        self._parking.ready_for_all()
        told = self._places.counts([PARKED]).get(PARKED)
        count = 0 if told is None else told.messages
        if not count or (count == seen.letters and tasks == seen.tasks and now < seen.until):
            return 0
        revived = self._places.visit(PARKED, _one_of(frozenset(), tasks), revive=True)
        end = time.monotonic()
        self._parked = _Seen(count - revived, tasks, end + _UNPARK_EACH_S, end + _UNPARK_REST * (end - now))
        return revived


class _Newest:
    """The newest letters of those that are shown."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._kept: list[tuple[float, int, DeadLetter]] = []
        self._count = 0

    def noting(self, queue: str | None) -> Callable[[Letter], bool]:
        """Takes note of each letter of this queue (None: of any), and wants none."""

        def note(letter: Letter) -> bool:
            if queue in (None, letter.queue):
                self._count += 1
                self._kept.append((letter.burial.buried_at, self._count, letter.told()))
                if len(self._kept) > 2 * self._limit + 100:
                    self._cut()
            return False

        return note

    def _cut(self) -> None:
        self._kept.sort(key=lambda each: each[:2], reverse=True)
        del self._kept[self._limit :]

    def letters(self) -> list[DeadLetter]:
        """The newest first."""
        self._cut()
        return [letter for _, _, letter in self._kept]


def _counting(counts: Counter[str]) -> Callable[[Letter], bool]:
    def count(letter: Letter) -> bool:
        counts[letter.queue] += 1
        return False

    return count


def _one_of(ids: frozenset[str], tasks: frozenset[str] = frozenset()) -> Callable[[Letter], bool]:
    def is_wanted(letter: Letter) -> bool:
        message: Message = letter.message
        return message.id in ids or message.task in tasks

    return is_wanted


def _method(channel: AmqpChannel, ask: bytes) -> Any:
    return channel.call(ask, replies.QUEUE_PURGE_OK)


def _unheard(_: Heard) -> None:
    """Whoever waits is told by what he called."""
