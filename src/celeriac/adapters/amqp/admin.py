"""Administrative operations on RabbitMQ queues.

RabbitMQ only reports how many messages of a queue are ready. It does not expose a queue's delayed messages or those held
by other consumers. The count of claimed messages therefore covers this broker object alone. The count of delayed
messages covers only the tasks that are already due, but that a full queue has refused (`refused.py`).

The parked messages of all task queues share one queue, `PARKED`. A message is parked if a worker did not know its task,
or if it was delayed and its task queue no longer existed when it became due. The latter kind is called *unrouted*.
Workers call `revive` regularly with the names of their tasks. That scans the parked queue, and returns the messages
that can run now to their task queues.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from heapq import heappush, heappushpop
from itertools import islice
from typing import NamedTuple, Protocol

from celeriac._core.model.message import DeadLetter, Depth, MessageState, PeekedMessage
from celeriac._core.model.ports import BrokerAdmin
from celeriac.adapters.amqp.browse import QueueBrowser
from celeriac.adapters.amqp.catalog import MissingQueueCheck
from celeriac.adapters.amqp.client.channel import parse_reply
from celeriac.adapters.amqp.client.errors import NOT_FOUND, ChannelRefused
from celeriac.adapters.amqp.client.publisher import AmqpPublisher
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.consumer.keep_alive import DELAY_GROUPS
from celeriac.adapters.amqp.consumer.wakeups import AmqpWakeups
from celeriac.adapters.amqp.dead_letters import (
    PARKED,
    DeadLetterQueues,
    DeadLettersRefused,
    StoredDeadLetter,
    dead_queue,
)
from celeriac.adapters.amqp.delayed_ids import DelayedIds
from celeriac.adapters.amqp.refused import RefusedTasks
from celeriac.adapters.amqp.revocations import AmqpRevocations
from celeriac.adapters.amqp.topology import AmqpTopology
from celeriac.adapters.base.denials import Denials
from celeriac.adapters.base.errors import STORE_ERRORS, StoreUnavailable
from celeriac.adapters.base.state import BrokerState
from celeriac.adapters.base.state_failures import StateFailures

log = logging.getLogger("celeriac.amqp")

_NO_PARKING = (
    "messages of unknown tasks cannot be parked, and stay unacknowledged in this worker until it stops: %s. Hold "
    "queues and front queues also need permissions on ^celeriac\\., to count crashes and to outlast consumer_timeout"
)
_NO_QUEUE = (
    "delayed tasks are due for queue %s, which does not exist or is on a lost server. They wait in %s until it is back; "
    "`celeriac failures list --parked` shows them"
)
_UNPARK_INTERVAL_S = 60.0
"""How often parked messages are rescanned even though their count has not changed."""
_UNPARK_PAUSE_FACTOR = 20
"""The pause after a scan that has revived nothing, as a multiple of its duration.

Every worker scans, so this limits the load. After any other scan, the worker itself pauses.
"""


class BrokerComponents(Protocol):
    """The components of the broker that `AmqpAdmin` uses."""

    consume_connection: SharedAmqpConnection
    publisher: AmqpPublisher
    consume_topology: AmqpTopology
    publish_topology: AmqpTopology
    state: BrokerState
    failures: StateFailures | None
    delayed_ids: DelayedIds
    refused: RefusedTasks
    missing_queues: MissingQueueCheck
    wakeups: AmqpWakeups

    def revocation_log(self) -> AmqpRevocations | None:
        """Return the revocations that are kept without a state store."""
        ...

    def copy_revocations(self, ids: Sequence[str], keep_s: float, revoked_at: float, *, is_stored: bool) -> None:
        """Keep revocations where workers find them during an outage of the state store, if they go on then."""
        ...

    def known_queues(self) -> Iterable[str]:
        """Return the queues that this broker object has used."""
        ...

    def untaken(self, queue: str) -> Sequence[PeekedMessage]:
        """Return the due deliveries of a queue that have not been handed out."""
        ...

    def unacked(self, queue: str | None = None) -> Sequence[PeekedMessage]:
        """Return the unsettled deliveries of this broker object."""
        ...

    def sync_acks(self) -> object:
        """Block until the server has processed every acknowledgement sent so far."""
        ...


class _ParkedScan(NamedTuple):
    """The outcome of the last scan of the parked queue."""

    letters: int
    """The number of messages that the scan left in the queue."""
    tasks: frozenset[str]
    """The names of the tasks whose messages the scan was asked to revive."""
    until: float
    """The monotonic time before which an identical scan is skipped."""
    pause_until: float
    """The monotonic time before which every scan is skipped."""


_NEVER_SCANNED = _ParkedScan(0, frozenset(), 0.0, 0.0)


class AmqpAdmin(BrokerAdmin):
    """The administration of queues and dead letters. Thread-safe."""

    finds_delayed = True

    def __init__(self, broker: BrokerComponents) -> None:
        self._broker = broker
        self._browser = QueueBrowser(broker.consume_connection, broker.publisher, broker.publish_topology)
        self._is_parking_refused = False
        """Whether the server has refused to create the parked queue. This only keeps the warning from repeating."""
        self._denials = Denials()
        # Use the consuming connection, so that a worker needs no second connection to scan.
        self._parking = DeadLetterQueues(broker.consume_connection, broker.consume_topology)
        self._parked = _NEVER_SCANNED
        self._missing: set[str] = set()
        """The missing task queues for which the last scan found due messages. They have been reported."""
        self._named: set[str] = set()
        """Task queues that were requested by name and have a dead-letter queue."""
        self._expected: Callable[[], Iterable[str]] = tuple

    # ---------------------------------------------------------------- inspection

    def expect_queues(self, names: Callable[[], Iterable[str]]) -> None:
        """Count these queues among the known ones, if they exist. AMQP has no way to list queues."""
        self._expected = names

    def depth(self, queues: Sequence[str] = ()) -> list[Depth]:
        """Return the counts of the named queues, or of all known queues, sorted by name."""
        failed = {} if self._broker.failures is None else self._broker.failures.count_by_queue()
        names = sorted(set(queues) or {*self._known(), *failed})

        self._broker.sync_acks()
        server_names = [self._server_name(name) for name in names]
        counts = self._browser.counts([*server_names, *self._dead_queues_to_count(server_names), PARKED])
        # Ask twice: a classic queue reports its count first and only then takes back just-requeued messages.
        counts = self._browser.counts(counts)
        has_parked = PARKED in counts and counts[PARKED].messages > 0
        parked = self._count_parked() if has_parked else Counter[str]()

        unacked = Counter(each.message.queue for each in self._broker.unacked())
        paused = self._broker.state.paused(names)

        found: list[Depth] = []
        for name in names:
            ready = counts.get(self._server_name(name))
            ready_count = 0 if ready is None else ready.messages
            dead = counts.get(dead_queue(self._server_name(name)))
            found.append(
                Depth(
                    name,
                    ready=ready_count,
                    # A task is overdue if it is due and no worker has received it, so it is either ready in the queue
                    # or has been refused. Any ready message may be such a task, so all of them are subtracted.
                    delayed=max(0, self._broker.refused.count_overdue(name) - ready_count),
                    claimed=unacked[name],
                    dead=0 if dead is None else dead.messages,
                    parked=parked[self._server_name(name)],
                    paused=name in paused,
                    failed=failed.get(self._server_name(name), 0),
                )
            )
        return found

    def _dead_queues_to_count(self, server_names: Sequence[str]) -> list[str]:
        """Return the dead-letter queues, except those that were missing and still have no entry in the catalog.

        The server logs each request for a missing queue as an error. The queue catalog avoids such requests
        (`catalog.py`). A queue that an operator has created has no entry there, so the server is still asked once for
        each dead-letter queue.
        """
        dead_queues = [dead_queue(name) for name in server_names]
        missing = self._broker.missing_queues.still_missing(self._browser.last_missing(dead_queues))
        return [name for name in dead_queues if name not in missing]

    def _count_parked(self) -> Counter[str]:
        """Count the parked messages by task queue. If they cannot be read, as during an alarm, only warn."""
        parked: Counter[str] = Counter()

        def count(letter: StoredDeadLetter) -> bool:
            parked[letter.queue] += 1
            return False  # True would make `visit` remove the message

        try:
            with self._denials.skipping(PARKED):
                self._browser.visit(PARKED, count)
        except StoreUnavailable as exc:
            if not self._broker.consume_connection.is_open:
                raise
            log.warning("parked tasks are not counted: %s", exc, extra={"action": "amqp_parked_not_counted"})
        return parked

    def peek_reorders(self, queue: str) -> bool:
        """Return True for a quorum queue, and for one whose type this user cannot find out."""
        return self._browser.needs_copies(self._server_name(queue))

    def peek(self, queue: str, limit: int, state: MessageState | None = None) -> list[PeekedMessage]:
        """Return the next messages in delivery order, optionally only those in `state`.

        Ready messages are unavailable to consumers during the call. A classic queue marks them as redelivered.
        """
        views: list[PeekedMessage] = []
        if limit > 0 and state in {None, "ready"}:
            self._broker.sync_acks()
            for message, marks, _, _ in self._browser.waiting(self._server_name(queue), limit):
                views.append(PeekedMessage(message, "ready", None, marks.attempts, marks.crashes))
        if limit > len(views) and state in {None, "claimed"}:
            views += self._broker.unacked(queue)[: limit - len(views)]
        return views

    def peek_received(self, queue: str) -> Sequence[PeekedMessage]:
        """Return the due deliveries that wait in this process for `take`. The server no longer counts them as ready."""
        return self._broker.untaken(queue)

    def dead(self, queue: str | None, limit: int) -> list[DeadLetter]:
        """Return dead and parked messages, newest first, from all known queues if `queue` is None."""
        if limit <= 0:
            return []

        server_name = None if queue is None else self._server_name(queue)
        # A heap of the `limit` newest letters. The serial number breaks ties, so that letters are never compared.
        newest: list[tuple[float, int, DeadLetter]] = []
        numbers = itertools.count()

        def collect(letter: StoredDeadLetter) -> bool:
            if server_name in (None, letter.queue):
                push = heappush if len(newest) < limit else heappushpop
                push(newest, (letter.death_info.buried_at, next(numbers), letter.to_dead_letter()))
            return False

        for dead_queue_name in self._dead_letter_queues(None if server_name is None else [server_name]):
            with self._denials.skipping(dead_queue_name):
                self._browser.visit(dead_queue_name, collect)
        return [letter for _, _, letter in sorted(newest, reverse=True)]

    def find_unclaimed(self, ids: Sequence[str]) -> Sequence[str]:
        """Return those of `ids` that the state store records as not yet due, so that they cannot be running."""
        return self._broker.delayed_ids.find(ids)

    def count_shared_delayed(self) -> int:
        """Return the number of messages in the delay queues, Celeriac's and Celery's."""
        count = 0
        for group in DELAY_GROUPS:
            # The queues of a group are created in order, and no task waits in the group unless its last queue exists.
            with self._denials.skipping(group[-1]):
                if self._browser.counts([group[-1]]):
                    count += sum(found.messages for found in self._browser.counts(group).values())
        return count

    def count_ready(self, queue: str) -> int:
        """Return the number of ready messages in a queue, 0 if it does not exist."""
        return sum(count.messages for count in self._browser.counts([self._server_name(queue)]).values())

    def count_consumers(self, queue: str) -> int:
        """Return the number of consumers of a queue, 0 if it does not exist."""
        return sum(count.consumers for count in self._browser.counts([self._server_name(queue)]).values())

    # ---------------------------------------------------------------- changes

    def purge(self, queue: str) -> int:
        """Delete the ready messages of a queue and return their number."""
        self._broker.sync_acks()
        with closing(self._broker.consume_connection.open_channel()) as channel:
            try:
                reply = channel.call(methods.queue_purge(channel.number, self._server_name(queue)), spec.Queue.PurgeOk)
            except ChannelRefused as refused:
                if refused.code != NOT_FOUND:
                    raise
                return 0
        with suppress(*STORE_ERRORS):  # the purge has succeeded, and the count is corrected within a day
            self._broker.refused.forget_overdue(queue)
        return parse_reply(reply, spec.Queue.PurgeOk).message_count or 0

    def revive(
        self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = (), until_at: float | None = None
    ) -> int:
        """Return failures and dead letters to their queues with their crash counts reset, and return their number.

        The failures in the state store come first. Only the ids that remain are searched for in the server's queues.
        """
        count = 0
        if self._broker.failures is not None:
            count, ids = self._broker.failures.revive(ids, until_at)

        if parked_tasks and not ids:
            return count + self._unpark(frozenset(parked_tasks))

        tasks = frozenset(parked_tasks)
        wanted = frozenset(ids)
        if not wanted:
            return count
        return count + sum(
            self._browser.visit(
                dead_queue_name,
                _make_matcher(wanted, tasks if dead_queue_name == PARKED else frozenset(), until_at),
                revive=True,
            )
            for dead_queue_name in self._dead_letter_queues()
        )

    def drop(self, ids: Sequence[str], *, until_at: float | None = None) -> int:
        """Delete failures and dead letters permanently and return their number."""
        count = 0
        if self._broker.failures is not None:
            count, ids = self._broker.failures.drop(ids, until_at)
        wanted = frozenset(ids)
        if not wanted:
            return count
        return count + sum(
            self._browser.visit(dead_queue_name, _make_matcher(wanted, until_at=until_at))
            for dead_queue_name in self._dead_letter_queues()
        )

    def pause(self, queue: str, paused: bool) -> None:
        """Pause or resume deliveries from a queue. Pausing requires a state store."""
        self._broker.state.pause(queue, paused)
        self._broker.wakeups.node.are_pauses_outdated = True
        self._broker.wakeups.wake_waiters()

    def cancel(self, ids: Sequence[str], keep_s: float = 86400.0) -> None:
        """Mark tasks as cancelled, and requeue their parked messages so that a worker finishes them.

        Does nothing without a state store. The broker then has a `revocation_log` instead.
        """
        state = self._broker.state
        if not state.has_store or not ids:
            return

        # The state store comes first, because an alarm of the server must not keep the revocation from it.
        revoked_at = time.time()
        is_stored = False
        try:
            state.cancel(ids, keep_s)
            is_stored = True
        finally:
            self._broker.copy_revocations(ids, keep_s, revoked_at, is_stored=is_stored)

        # For an empty list of task queues, the result has only the parked queue.
        for dead_queue_name in self._dead_letter_queues([]):
            self._browser.visit(dead_queue_name, _make_matcher(frozenset(ids)), revive=True)

    def revoked_at(self, task_id: str) -> float | None:
        """See `BrokerAdmin.revoked_at`."""
        return self._broker.state.cancelled([task_id]).get(task_id)

    def list_cancelled(self, limit: int) -> Iterable[str]:
        """Yield ids from the state store, in any order, or the newest of the revocation log."""
        if (revocation_log := self._broker.revocation_log()) is not None:
            return revocation_log.ids()[::-1][:limit]
        return islice(self._broker.state.scan_cancelled(), limit)

    # ---------------------------------------------------------------- internals

    def _known(self) -> list[str]:
        """Return the declared, used and expected queues, without internal queues such as hold queues."""
        entities = self._broker.consume_topology.entities
        names = {self._server_name(name) for name in self._broker.known_queues() if name}
        names.update(entities.names())
        expected = {self._server_name(name) for name in self._expected() if name}
        return sorted(names.union(self._browser.counts(expected - names)))

    def _server_name(self, queue: str) -> str:
        """Resolve a queue alias to the name on the server."""
        entities = self._broker.consume_topology.entities
        return entities.queue(queue).name if entities.knows(queue) else queue

    def _dead_letter_queues(self, queues: Sequence[str] | None = None) -> list[str]:
        """Return the existing queues that may contain dead letters of `queues` (None: of all known queues).

        Queues that seem empty are included, because another client may be browsing them.
        The parked queue is included for any `queues`. A task queue whose dead-letter queue exists is remembered in
        `_named`, so that later calls for all known queues cover it too.
        """
        names = {*self._known(), *self._named} if queues is None else set(queues)
        dead_queues = {dead_queue(name): name for name in sorted(names)}
        found = list(self._browser.counts([PARKED, *dead_queues]))
        self._named.update(dead_queues[dead_queue_name] for dead_queue_name in found if dead_queue_name in dead_queues)
        return found

    def _unpark(self, tasks: frozenset[str]) -> int:
        """Revive the parked messages that can run now. Workers call this often; an empty queue costs one round trip."""
        seen = self._parked
        now = time.monotonic()
        if now < seen.pause_until:
            return 0

        try:
            self._parking.ensure_parked_queue()
        except DeadLettersRefused as exc:
            if not self._is_parking_refused:
                log.warning(_NO_PARKING, exc, extra={"action": "amqp_no_parking"})
            self._is_parking_refused = True
            return 0

        found = self._browser.counts([PARKED]).get(PARKED)
        if found is None:
            self._parking.forget()  # the next call declares it again, with its binding
        count = 0 if found is None else found.messages
        # Skip the scan if a recent one has seen the same messages and tasks.
        if not count or (count == seen.letters and tasks == seen.tasks and now < seen.until):
            return 0

        revived = self._scan_parked(tasks)
        end = time.monotonic()
        pause_s = 0.0 if revived else _UNPARK_PAUSE_FACTOR * (end - now)
        self._parked = _ParkedScan(count - revived, tasks, end + _UNPARK_INTERVAL_S, end + pause_s)
        return revived

    def _scan_parked(self, tasks: frozenset[str]) -> int:
        """Revive the messages of `tasks`, and the unrouted ones whose queue exists. Warn of the queues that do not."""
        exists: dict[str, bool] = {}

        def can_run(letter: StoredDeadLetter) -> bool:
            if not letter.is_unrouted:
                return letter.message.task in tasks
            if letter.queue not in exists:
                exists[letter.queue] = False  # stands if the user may not count the queue
                with self._denials.skipping(letter.queue):
                    exists[letter.queue] = bool(self._browser.counts([letter.queue]))
            return exists[letter.queue]

        revived = self._browser.visit(PARKED, can_run, revive=True)
        missing = {queue for queue, is_there in exists.items() if not is_there}
        for queue in sorted(missing - self._missing):
            log.warning(_NO_QUEUE, queue, PARKED, extra={"action": "amqp_queue_missing", "queue": queue})
        self._missing = missing
        return revived


def _make_matcher(
    ids: frozenset[str], tasks: frozenset[str] = frozenset(), until_at: float | None = None
) -> Callable[[StoredDeadLetter], bool]:
    def matches(letter: StoredDeadLetter) -> bool:
        # A revived task may fail again while the same visit still reads the queue, and must not be revived twice.
        death_info = letter.death_info
        if until_at is not None and not death_info.parked and death_info.buried_at > until_at:
            return False
        return letter.message.id in ids or letter.message.task in tasks

    return matches
