"""Publishing to RabbitMQ: new messages, the follow-ups of tasks, and copies of messages that were delivered.

`AmqpBroker` publishes every task message through the `Republisher` in this module. The consuming side uses it too,
because RabbitMQ cannot change a message that it has delivered. To delay such a message, count a crash or turn it into a
dead letter, a worker has to publish it again and acknowledge the original.

The terms of this module:

- A *copy* is a delivered message that is published again. It goes to its task queue, a delay queue
  (`celeriac.adapters.amqp.delays`), a dead-letter queue, a hold queue or a front queue. A *hold queue* belongs to one
  node and keeps the messages that this node holds for long (`celeriac.adapters.amqp.consumer.relay`). A *front queue*
  lets an interrupted task bypass a backlog (`celeriac.adapters.amqp.consumer.front_queues`). To *move* a delivery is to
  replace it with a copy.
- The *marks* of a message (`DeliveryMarks`) are what Celeriac records in it about its past, such as the numbers of
  deliveries and crashes. They include the *copy id*, which the code also calls the copy's name.
- A *follow-up* is a message that the outcome of a task causes, such as a retry or the next step of a chain. The
  delivery of that task is its *parent*.
- The *lineage* of a parent is a value that is the same for every copy of that parent. The copy ids of its follow-ups
  are derived from it. It goes into their *root*, the part of a copy id that all copies of one message share.
- A *suspect* is a message whose task may have been running when an earlier consumer died. The mark passes from each
  copy to the next, so that a node records the start of the task before it runs it, and a further crash is counted.

The server confirms a copy before the original is acknowledged, so nothing is lost, but a crash in between leaves both.
Likewise, follow-ups are published before their parent is acknowledged, so a parent that runs again publishes them
again. With a state store, `celeriac.adapters.amqp.dedupe` recognizes both kinds of duplicate by their copy ids.
Without a state store both run, and follow-ups that may have been published before are marked as possible repeats.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from itertools import repeat

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.advice.tolerance import get_converter, refuse_or_warn
from celeriac._core.model.errors import BrokerRejected, DecodeError, EncodeError
from celeriac._core.model.marks.attempts import Cause, after, attempt_of, cause_of
from celeriac._core.model.marks.ticks import read_tick_headers
from celeriac._core.model.message import DeadLetter, Message
from celeriac.adapters.amqp import delays
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Nacked, Outgoing, Unroutable
from celeriac.adapters.amqp.client.unconfirmed import UnconfirmedPublisher
from celeriac.adapters.amqp.consumer.dispatch import EARLY_S, front_queue_name
from celeriac.adapters.amqp.consumer.unacked import UnackedDelivery
from celeriac.adapters.amqp.dead_letters import DeadLetterInfo, DeadLetterQueues, dead_copy
from celeriac.adapters.amqp.dedupe import (
    Deduplicator,
    follow_copies,
    is_original_copy,
    lineage_of,
    next_copy,
    original_copy,
    retry_copy,
)
from celeriac.adapters.amqp.delayed_ids import DelayedIds
from celeriac.adapters.amqp.header_limit import CONTENT_HEAD, fit_headers
from celeriac.adapters.amqp.messages.marks import DeliveryMarks
from celeriac.adapters.amqp.messages.tasks import amqp_priority, copy_properties, encode_message
from celeriac.adapters.amqp.topology import AmqpTopology, Route
from celeriac.adapters.base.errors import StoreUnavailable

_PRIORITY_MAX = 9
"""The highest numeric priority, unless the queue declares a larger maximum."""
_UNSETTLED = frozenset({Cause.WORKER_LOST, Cause.REDELIVERED, Cause.SENT_TWICE})
"""Causes after which follow-ups may have been published. After any other, the worker survived and published none."""


class CopyRequest(Struct, frozen=True):
    """A request to publish one copy of the delivery `delivery`.

    `AmqpSettler` and `HoldRelay` create these and pass them to the `Republisher`. `crashes` and `running` become marks
    of the copy, and `after_s` delays it. With `death_info`, the copy is a dead letter.
    """

    delivery: UnackedDelivery
    crashes: int
    running: bool = False
    after_s: float = 0.0
    death_info: DeadLetterInfo | None = None
    to: str = ""
    """The destination queue, if it is not the message's task queue."""
    by_front: bool = False
    """Whether to route the copy through the front queue, if it is due within a second."""
    cause: Cause = Cause.NONE
    """Why a run that was started ended without an outcome."""
    only_delays: bool = False
    """Whether the copy is made only to let the server hold a message that is not due yet."""


class Republisher:
    """The object that encodes and publishes all task messages of one `AmqpBroker`, both new ones and copies.

    The broker creates it, and shares it with its `AmqpSettler` and its `HoldRelay`. It never acknowledges the original
    of a copy; those callers do. It is thread-safe, and its methods block while they wait for the server.
    """

    def __init__(
        self,
        publisher: AmqpPublisher,
        topology: AmqpTopology,
        deduplicator: Deduplicator,
        dead: DeadLetterQueues,
        dead_keep_s: float,
        delayed_ids: DelayedIds,
    ) -> None:
        self._publisher = publisher
        self._topology = topology
        self._deduplicator = deduplicator
        self._dead = dead
        self._dead_keep_s = dead_keep_s
        self._delayed_ids = delayed_ids
        self._stored: set[UnackedDelivery] = set()
        """Deliveries whose copies were stored, in a batch that then failed because a dead-letter queue was full.

        The caller repeats the whole batch, and `move` skips these, so that they are not copied twice.
        """

    def publish(self, messages: Sequence[Message], marks: Sequence[DeliveryMarks | None] = ()) -> None:
        """Publish new messages, each with its `marks` if given.

        Raises:
            StoreUnavailable: The server cannot be reached.
            BrokerRejected: A message was refused. Earlier messages of the batch may have been stored.
        """
        if messages:
            now = time.time()
            items = self._encode(messages, marks, now)
            try:
                self._send(items, messages, now)
            except Nacked as exc:
                self._send_undelayed(items, messages, exc)

    def _send_undelayed(self, items: Sequence[Outgoing], messages: Sequence[Message], refusal: Nacked) -> None:
        """Send what a full delay queue has refused to its task queue, to wait in a worker. Raise any other refusal."""
        if not all(items[at].exchange == delays.ENTRY for at in refusal.unsent):
            raise refusal
        entities = self._topology.entities
        self._resend(
            items, refusal, lambda: [Route("", entities.queue(messages[at].queue).name) for at in refusal.unsent]
        )

    def publish_again(self, letters: list[DeadLetter]) -> None:
        """Publish kept failures, and remove from the list what is stored. Raises as `publish`."""
        now = time.time()
        # The routes are found without the priorities. A priority for a queue that has none causes a warning, which was
        # for the original sender to give. `_encode_again` still writes the priority into each message.
        addressed = [replace(letter.message, priority=None, eta_at=None) for letter in letters]
        routes = self._topology.routes(addressed, now)
        try:
            self._send(list(map(_encode_again, letters, routes)), addressed, now)
        except (Unroutable, Nacked) as exc:
            letters[:] = [letters[at] for at in exc.unsent]
            raise
        letters.clear()

    def publish_unconfirmed(self, messages: Sequence[Message], publisher: UnconfirmedPublisher) -> None:
        """Write new messages without waiting for the server. Raises as `publish`, for what is known by then."""
        channel = publisher.ready_channel()
        if publisher.was_refused:
            publisher.was_refused = False
            self._topology.forget()
        publisher.write(channel, self._encode(messages, (), time.time()))

    def _encode(self, messages: Sequence[Message], marks: Sequence[DeliveryMarks | None], now: float) -> list[Outgoing]:
        """Encode new messages, and declare what they need."""
        for message in messages:
            if message.priority is not None:
                # Validate the priority before anything is declared for the message.
                amqp_priority(message.priority, 0)
        routes = self._topology.routes(messages, now)
        if not marks and self._deduplicator.has_store:
            marks = list(map(_original_marks, messages))
        return list(map(_encode_outgoing, messages, routes, marks or repeat(None)))

    def publish_follow_ups(self, parents: Sequence[tuple[UnackedDelivery, list[Message]]]) -> None:
        """Publish the follow-ups of deliveries together, and remove from each list what need not be published again.

        Raises as `publish`.
        """
        marks = self._follow_up_marks(parents)
        try:
            self.publish([message for _, messages in parents for message in messages], marks)
        except (Unroutable, Nacked) as exc:
            # `exc.unsent` has positions in the joined list, and `first` is where each parent's messages begin in it.
            unsent = set(exc.unsent)
            first = 0
            for _, messages in parents:
                left = [message for at, message in enumerate(messages, first) if at in unsent]
                first += len(messages)
                if isinstance(exc, Nacked):
                    # The copy id of a follow-up contains its position among those with the same task id. To get the
                    # same positions at the next attempt, all follow-ups with the id of a refused one stay in the list.
                    ids = {message.id for message in left}
                    left = [message for message in messages if message.id in ids]
                messages[:] = left
            raise

        for _, messages in parents:
            messages.clear()

    def _follow_up_marks(self, parents: Sequence[tuple[UnackedDelivery, list[Message]]]) -> list[DeliveryMarks | None]:
        """Return the marks of each follow-up, or None for one that needs none.

        With a state store, every run of the parent gives them the same roots, and only one message per root is run.
        Where that is impossible, messages that may have been published before are marked as possible repeats.
        """
        marks: list[DeliveryMarks | None] = []
        for delivery, messages in parents:
            is_repeat = delivery.has_tried_follow_ups or _may_have_published(delivery.history)
            if not delivery.has_tried_follow_ups:
                delivery.lineage = self._lineage(delivery, is_repeat=is_repeat)
                delivery.has_tried_follow_ups = True

            if delivery.lineage is not None:
                copies = follow_copies(delivery.message, delivery.copy_id, delivery.lineage, messages)
                marks += [DeliveryMarks(copy=copy) for copy in copies]
            elif is_repeat:
                marks += [DeliveryMarks(history=after(0, Cause.SENT_TWICE))] * len(messages)
            elif self._deduplicator.has_store:
                marks += map(_original_marks, messages)
            else:
                marks += [None] * len(messages)
        return marks

    def _lineage(self, parent: UnackedDelivery, *, is_repeat: bool) -> str | None:
        """Return the lineage of a parent, or None if duplicates of its follow-ups cannot be recognized."""
        copy = parent.copy_id
        # If the sender gave the parent no copy id, each consumer chooses a root for it, a *late root*. An earlier run
        # then had another lineage, so the copy ids of its follow-ups cannot be reproduced.
        may_have_had_other_root = is_repeat and copy.has_late_root
        if may_have_had_other_root or not self._deduplicator.can_dedup:
            return None
        return lineage_of(parent.message_in_task_queue, copy)

    def _send(self, items: Sequence[Outgoing], messages: Sequence[Message], now: float) -> None:
        """Publish `items`. Redeclare the queues of unroutable ones and retry those once."""
        try:
            self._publisher.publish(items)
        except Unroutable as exc:
            unsent = [messages[at] for at in exc.unsent]
            self._resend(items, exc, lambda: self._redeclared_routes(unsent, now))

    def _redeclared_routes(self, messages: Sequence[Message], now: float) -> list[Route]:
        self._topology.forget({message.queue for message in messages})
        return self._topology.routes(messages, now)

    def _resend(self, items: Sequence[Outgoing], first: Unroutable | Nacked, routes: Callable[[], list[Route]]) -> None:
        """Publish the items that the error `first` left unsent, by the new `routes`.

        If that fails too, the positions in the second error are translated, so that they refer to `items`.
        """
        try:
            again = [
                route.address(items[at].properties, items[at].body)
                for at, route in zip(first.unsent, routes(), strict=True)
            ]
            self._publisher.publish(again)
        except Unroutable as second:
            positions = [first.unsent[at] for at in second.unsent]
            raise Unroutable(str(second), second.code, second.reason, positions) from first
        except StoreUnavailable as second:
            if isinstance(second, Nacked):
                second.nacked = [first.unsent[at] for at in second.nacked]
                second.unsent = [first.unsent[at] for at in second.unsent]
            # The rest of the batch is already stored.
            second.maybe_sent = second.maybe_sent or len(first.unsent) < len(items)
            raise

    def move(self, moves: Sequence[CopyRequest]) -> set[UnackedDelivery]:
        """Publish copies, and return the deliveries whose copies a full queue has refused.

        If the refused copy is a dead letter, `Nacked` is raised instead. Raises StoreUnavailable, BrokerRejected.
        """
        refused = self._move([move for move in moves if move.delivery not in self._stored])
        self._stored.difference_update(move.delivery for move in moves)
        return refused

    def _move(self, moves: Sequence[CopyRequest]) -> set[UnackedDelivery]:
        refused: set[UnackedDelivery] = set()
        try:
            self.send(moves, list(map(self._name, moves)))
        except Nacked as exc:
            refused = {moves[at].delivery for at in exc.unsent}
            if any(moves[at].death_info is not None for at in exc.unsent):
                self._stored.update(move.delivery for move in moves if move.delivery not in refused)
                raise
        # Our senders record the ids of delayed tasks. An early message may come from Celery, so its id is recorded
        # here.
        self._delayed_ids.add([move.delivery.message for move in moves if move.only_delays])
        return refused

    def _name(self, move: CopyRequest) -> str:
        is_unstarted = not move.cause and not move.crashes
        if is_unstarted and self.returns_as_new(move.delivery):
            return original_copy()
        return next_copy(move.delivery.copy_id)

    def returns_as_new(self, delivery: UnackedDelivery) -> bool:
        """Return whether an unstarted delivery goes back to its queue as a new message.

        A requeued message or a copy may be a duplicate, so its next consumer has to *claim* it: to record in the state
        store that it takes this copy. That consumer would hold it for as long as the store is down. During such an
        outage, an original message that has never been started is therefore published as a new one, which needs no
        claim.
        """
        if not self._deduplicator.is_store_down or delivery.consumer.feed.is_single_active:
            return False
        is_original = not delivery.marks.copy or is_original_copy(delivery.marks.copy)
        is_periodic = read_tick_headers(delivery.message.headers).mark is not None  # its run needs the store
        return is_original and not (delivery.history or delivery.needs_dedup or is_periodic)

    def send(self, moves: Sequence[CopyRequest], names: Sequence[str]) -> None:
        """Publish copies under the ids in `names`. Raises as `move`, and `Nacked` whenever a full queue refuses one."""
        dead_letters = [
            (move.delivery.consumer.feed.task_queue, move.death_info.parked)
            for move in moves
            if move.death_info is not None
        ]
        if dead_letters:
            self._dead.declare(dead_letters)

        now = time.time()
        items = [_fit_copy(self._copy(move, name, now), move, now) for move, name in zip(moves, names, strict=True)]

        if any(move.to or move.death_info is not None for move in moves):
            try:
                self._publisher.publish(items)
            except Unroutable as exc:
                if not dead_letters:
                    raise
                # The dead-letter queue was deleted.
                self._dead.forget()
                self._dead.declare(dead_letters)
                self._publisher.publish([items[at] for at in exc.unsent])
        elif items:
            self._send(items, [_addressed_to_task_queue(move.delivery) for move in moves], now)

    def _copy(self, move: CopyRequest, name: str, now: float) -> Outgoing:
        delivery = move.delivery
        message = delivery.message
        task_queue = delivery.consumer.feed.task_queue
        if move.death_info is not None:
            return dead_copy(
                task_queue, delivery.header, message.body, move.death_info, self._dead_keep_s, message.routing
            )

        history = after(delivery.history, move.cause)
        attempts = 0 if is_original_copy(name) else delivery.attempt
        marks = DeliveryMarks(
            attempts=attempts,
            crashes=move.crashes,
            running=move.running,
            copy=name,
            maybe_started=delivery.maybe_started,
            history=history,
        )

        until = now + move.after_s if move.after_s > 0 else None
        eta_at = message.eta_at if until is None else until
        route = Route("", move.to or task_queue)
        goes_by_front = move.by_front and (eta_at is None or eta_at <= now + EARLY_S)
        if goes_by_front:
            route = Route("", front_queue_name(task_queue))
        elif not move.to and eta_at is not None and eta_at > now:
            # If the delay queues are unavailable, `routes` normally falls back to the task queue. A copy whose only
            # purpose is the delay would come straight back from there, so `must_delay` raises an error instead.
            delayed = replace(_addressed_to_task_queue(delivery), eta_at=eta_at)
            (route,) = self._topology.routes((delayed,), now, must_delay=move.only_delays)

        try:
            properties = copy_properties(delivery.header, marks, eta_at=until, routing=message.routing)
        except (EncodeError, DecodeError):
            # The original properties are unusable, so encode them from the decoded message.
            properties, _ = encode_message(replace(message, eta_at=eta_at), marks)
        return route.address(properties, message.body)


def _original_marks(message: Message) -> DeliveryMarks | None:
    """Return marks with a new copy id, which tells this message from earlier ones with the same task id.

    Marks are stored in the property ``app_id``. Returns None if the caller has set that property itself.
    """
    return None if b'"app_id"' in message.properties else DeliveryMarks(copy=original_copy())


def _may_have_published(history: int) -> bool:
    """Return whether an earlier run may have published follow-ups.

    The history has the number of earlier starts, but only the cause that ended the last one. With more than one earlier
    start, the answer is therefore always True.
    """
    return attempt_of(history) > 2 or cause_of(history) in _UNSETTLED


def _fit_copy(copy: Outgoing, move: CopyRequest, now: float) -> Outgoing:
    """Trim a copy's headers to fit one frame. A message that is not yet due keeps them: it can wait in the worker."""
    is_early = (move.delivery.message.eta_at or 0.0) > now and move.death_info is None
    return copy if is_early else fit_headers(copy, move.delivery.inbound.channel.connection.frame_max)


def _addressed_to_task_queue(delivery: UnackedDelivery) -> Message:
    """Address the message directly to its task queue. The priority is cleared, as the copy keeps its sender's."""
    return replace(
        delivery.message, queue=delivery.consumer.feed.task_queue, exchange="", routing_key="", priority=None
    )


def _encode_again(letter: DeadLetter, route: Route) -> Outgoing:
    """Encode a failure's message as a copy, which any user may publish."""
    message = letter.message
    marks = DeliveryMarks(copy=retry_copy(letter.buried_at))
    maximum = 0 if route.queue is None else route.queue.max_priority
    priority = amqp_priority(message.priority, maximum)
    properties, body = encode_message(message, marks, priority=priority)
    return route.address(copy_properties(CONTENT_HEAD + properties, marks), body)


def _encode_outgoing(message: Message, route: Route, marks: DeliveryMarks | None) -> Outgoing:
    maximum = 0 if route.queue is None else route.queue.max_priority
    priority = message.priority
    if priority is None:
        number = None
    else:
        number = amqp_priority(priority, maximum)
        highest = max(_PRIORITY_MAX, maximum)
        is_too_high = isinstance(priority, int) and number > highest
        # With Celery's compatibility package, `get_converter` is not None, and a mistake only causes a warning. For a
        # queue without priorities, the topology has already warned, so there is no second warning here.
        if is_too_high and (maximum or get_converter() is None):
            text = f"priority is {priority}; queue {message.queue!r} supports priorities from 0 to {highest}"
            refuse_or_warn(BrokerRejected(text), "it counts as the queue's highest")

    properties, body = encode_message(message, marks, priority=number)
    return route.address(properties, body)
