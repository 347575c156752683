"""A search through every interleaving of two workers that handle the copies of one RabbitMQ message.

The server and the order of a worker's steps are modelled here. Each decision is made by the adapter's own function:
whether to claim, how to name a copy, what a claim decides, what an orphan is worth, and the run history. Every request
to a server is a step of its own, so a kill, a lost connection or a failed request can come between any two.

Two bounds keep the search finite: the number of *moves* (relays and returns), and the number of *faults*. The server
keeps every message that it has accepted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple
from unittest.mock import patch

from celeriac._core.model.marks.attempts import Cause, after
from celeriac._core.model.message import Message
from celeriac.adapters.amqp import dedupe
from celeriac.adapters.amqp.consumer.dispatch import history_after, is_orphan_needless
from celeriac.adapters.amqp.consumer.follow_ups import _may_have_published
from celeriac.adapters.amqp.dedupe import CopyId, DedupRequest
from celeriac.adapters.amqp.messages.marks import DeliveryMarks

TASK = "task"
FOLLOW_UP = "follow-up"
_MESSAGES = {name: Message(name, "t", "q", b"{}", b"[]") for name in (TASK, FOLLOW_UP)}
_MARKED = after(0, Cause.REDELIVERED)


class Stored(NamedTuple):
    """A message on the server."""

    task: str
    name: str
    history: int = 0
    maybe_started: bool = False
    was_requeued: bool = False
    was_in_hold_queue: bool = False
    was_forwarded: bool = False


_NOTHING = Stored("", "")


class Held(NamedTuple):
    """A delivery, as its worker knows it."""

    message: Stored
    copy: CopyId
    phase: str
    """One of claim, ready, recording, recorded, running, ack and gone. In the last two it has left the table."""
    history: int = 0
    maybe_started: bool = False
    was_requeued_here: bool = False
    is_unacked: bool = True
    """Whether the server still has the message for this delivery. After a lost connection, the worker may not know."""
    is_from_hold_queue: bool = False
    has_ended: bool = False
    follows_a_start: bool = False
    """Whether the task had been started when this delivery arrived or was last claimed."""
    relay: str = ""
    """Either wanted or sent, while a copy for the hold queue is under way."""
    relayed: Stored = _NOTHING
    is_relayed_unclaimed: bool = False

    @property
    def is_in_table(self) -> bool:
        return self.phase not in ("ack", "gone")

    def with_relay(self) -> Held:
        copy = Stored(self.message.task, "", self.history, self.maybe_started)
        return self._replace(relay="wanted", relayed=copy, is_relayed_unclaimed=self.phase == "claim")

    def without_relay(self) -> Held:
        return self._replace(relay="", relayed=_NOTHING, is_relayed_unclaimed=False)


class Worker(NamedTuple):
    held: tuple[Held, ...] = ()
    hold_queue: tuple[Stored, ...] = ()
    orphans: tuple[tuple[str, bool], ...] = ()
    requeued: tuple[str, ...] = ()
    identity: int = 0
    """Set only for rules that record who has made a claim."""


class World(NamedTuple):
    """A state of the search. The step of a worker always concerns `worker`; the search swaps the two."""

    queue: tuple[Stored, ...]
    moves_left: int
    faults_left: int
    worker: Worker = Worker()
    other: Worker = Worker()
    store: tuple[tuple[Any, Any], ...] = ()
    has_forgotten: bool = False
    nonces_used: int = 0
    started: frozenset[str] = frozenset()
    started_unmarked: frozenset[str] = frozenset()
    ended: frozenset[str] = frozenset()
    acknowledged: frozenset[str] = frozenset()
    violation: str = ""


class Rules:
    """The adapter's rules. A subclass replaces some, to show that the search finds their faults."""

    needs_dedup = staticmethod(dedupe.needs_dedup)
    is_orphan_needless = staticmethod(is_orphan_needless)
    judge_copy = staticmethod(dedupe.judge_copy)
    has_identities = False

    def identify(self, name: str) -> CopyId:
        return dedupe.identify(name)

    def claim(self, store: dict[Any, Any], worker: Worker, held: Held) -> tuple[bool, bool]:
        """Update the store, and return whether the delivery is discarded and whether it is a repeat."""
        request = DedupRequest(_MESSAGES[held.message.task], held.copy, held.maybe_started, held.was_requeued_here)
        key = dedupe.dedup_key(request)
        result = self.judge_copy(store.get(key), request)
        store[key] = result.record
        return dedupe.is_superseded(held.copy, result.record.copy), result.is_repeat

    def name_copy(self, store: dict[Any, Any], worker: Worker, held: Held, *, is_unclaimed: bool) -> str:
        """Return the name of a copy, or an empty string if none may be made."""
        return dedupe.alias_of(held.copy) if is_unclaimed else dedupe.next_copy(held.copy)


class Scenario(NamedTuple):
    """What is sent, and what may happen to it."""

    sent: tuple[Stored, ...]
    moves: int
    faults: int
    has_follow_up: bool = False
    only_kills: bool = False
    """Whether a kill is the only fault, and a return the only move. A task must then be acknowledged only once."""


class Outcome(NamedTuple):
    state_count: int
    violation: str
    steps: list[str]
    """A shortest way to the violation."""


Steps = Iterator[tuple[str, World]]


def _plus(items: tuple[Any, ...], *more: Any) -> tuple[Any, ...]:
    return tuple(sorted((*items, *more)))


def _minus(items: tuple[Any, ...], item: Any) -> tuple[Any, ...]:
    at = items.index(item)
    return items[:at] + items[at + 1 :]


def _with_worker(world: World, **changes: Any) -> World:
    return world._replace(worker=world.worker._replace(**changes))


def _holding(world: World, held: Held) -> World:
    """Add a delivery to the worker. One that has left the table is kept only while it has something to send."""
    if not held.is_in_table and held.relay == "sent":
        world = _with_worker(world, orphans=_plus(world.worker.orphans, (held.relayed.name, held.has_ended)))
        held = held.without_relay()
    if not held.is_in_table and not held.is_unacked and not held.relay:
        return world
    if not held.is_in_table or held.phase == "running":
        # These are never read again. To reset them merges states that behave alike.
        held = held._replace(was_requeued_here=False, follows_a_start=False)
    return _with_worker(world, held=_plus(world.worker.held, held))


def _fault(world: World) -> World:
    return world._replace(faults_left=world.faults_left - 1)


class Search:
    """A breadth-first search of all states."""

    def __init__(self, rules: Rules, scenario: Scenario) -> None:
        self._rules = rules
        self._scenario = scenario
        self._nonces_used = 0

    def run(self) -> Outcome:
        scenario = self._scenario
        first = World(scenario.sent, scenario.moves, scenario.faults)
        if self._rules.has_identities:
            first = first._replace(worker=Worker(identity=-1), other=Worker(identity=-2))
        came_from: dict[World, tuple[World, str] | None] = {first: None}
        waiting = deque([first])
        with patch.object(dedupe, "_nonce", self._nonce):
            while waiting:
                world = waiting.popleft()
                for step, following in self._steps(world):
                    if following in came_from:
                        continue
                    came_from[following] = (world, step)
                    if violation := following.violation or self._loss(following):
                        return Outcome(len(came_from), violation, _way_to(following, came_from))
                    waiting.append(following)
        return Outcome(len(came_from), "", [])

    def _nonce(self) -> str:
        self._nonces_used += 1
        return f"n{self._nonces_used}"

    def _loss(self, world: World) -> str:
        """A message leaves the server only by being acknowledged, so a task is lost once none is left before its end."""
        stored = {message.task for message in world.queue}
        for worker in (world.worker, world.other):
            stored.update(message.task for message in worker.hold_queue)
            stored.update(held.message.task for held in worker.held if held.is_unacked)
        owed = {TASK, FOLLOW_UP} if self._scenario.has_follow_up and TASK in world.ended else {TASK}
        return "lost" if owed - world.ended - stored else ""

    def _steps(self, world: World) -> Steps:
        swapped = world._replace(worker=world.other, other=world.worker)
        for view in dict.fromkeys((world, swapped)):
            self._nonces_used = world.nonces_used
            for step, following in self._worker_steps(view):
                worker, other = sorted((following.worker, following.other))
                yield step, following._replace(worker=worker, other=other, nonces_used=self._nonces_used)
        if self._may_fail(world) and world.store:
            yield "the store forgets", _fault(world)._replace(store=(), has_forgotten=True)

    def _may_fail(self, world: World) -> bool:
        return world.faults_left > 0 and not self._scenario.only_kills

    def _worker_steps(self, world: World) -> Steps:
        worker = world.worker
        for message in dict.fromkeys(world.queue):
            self._nonces_used = world.nonces_used
            rest = world._replace(queue=_minus(world.queue, message))
            yield f"receive {message.name}", self._receive(rest, message, is_from_hold_queue=False)
        for message in worker.hold_queue:
            self._nonces_used = world.nonces_used
            rest = _with_worker(world, hold_queue=_minus(worker.hold_queue, message))
            yield f"receive {message.name} from the hold queue", self._receive(rest, message, is_from_hold_queue=True)
            if self._may_fail(world):
                yield f"{message.name} expires", _fault(rest)._replace(queue=_plus(rest.queue, _expired(message)))
        for held in worker.held:
            rest = _with_worker(world, held=_minus(worker.held, held))
            for steps in (self._advance, self._return, self._relay):
                self._nonces_used = world.nonces_used
                for step, following in steps(rest, held):
                    yield f"{step} {held.message.name}", following
        self._nonces_used = world.nonces_used
        if world.faults_left and (worker.held or worker.hold_queue):
            yield from self._lose_worker(_fault(world))

    def _lose_worker(self, world: World) -> Steps:
        worker = world.worker
        requeued = [(held, held.message._replace(was_requeued=True)) for held in worker.held if held.is_unacked]
        queue = _plus(world.queue, *(message for held, message in requeued if not held.is_from_hold_queue))
        hold_queue = _plus(worker.hold_queue, *(message for held, message in requeued if held.is_from_hold_queue))
        successor = Worker(identity=world.faults_left + 1 if worker.identity else 0)
        yield "kill", world._replace(queue=_plus(queue, *map(_expired, hold_queue)), worker=successor)
        if requeued and not self._scenario.only_kills:
            world = _with_worker(world._replace(queue=queue), held=(), hold_queue=hold_queue)
            for held in worker.held:
                world = _holding(world, held._replace(is_unacked=False))
            yield "lose the connection", world
            expired = world._replace(queue=_plus(queue, *map(_expired, hold_queue)))
            yield "lose the connection for long", _with_worker(expired, hold_queue=())

    def _receive(self, world: World, message: Stored, *, is_from_hold_queue: bool) -> World:
        """As `DeliveryDispatcher.admit`."""
        worker = world.worker
        copy = self._rules.identify(message.name)
        arrived = Held(message, copy, "ack", is_from_hold_queue=is_from_hold_queue)
        for name, has_ended in worker.orphans:
            if name == message.name:
                world = _with_worker(world, orphans=_minus(worker.orphans, (name, has_ended)))
                if self._rules.is_orphan_needless(has_ended=has_ended, is_from_hold_queue=is_from_hold_queue):
                    return _holding(world, arrived)
        for held in worker.held:
            if held.relay == "sent" and held.relayed.name == message.name:
                world = _with_worker(world, held=_minus(worker.held, held))
                original = Held(held.message, held.copy, "ack", is_unacked=held.is_unacked)
                world = _holding(world, original._replace(is_from_hold_queue=held.is_from_hold_queue))
                adopted = held.without_relay()._replace(message=message, copy=copy, is_unacked=True)
                return _holding(world, adopted._replace(is_from_hold_queue=is_from_hold_queue))
        was_requeued_here = message.was_requeued and message.name in worker.requeued
        if was_requeued_here:
            world = _with_worker(world, requeued=_minus(worker.requeued, message.name))
        was_in_hold_queue = message.was_in_hold_queue or is_from_hold_queue
        returns = int(message.was_requeued and not was_requeued_here)
        needs_dedup = self._rules.needs_dedup(
            message.name, was_delivered=message.was_requeued or was_in_hold_queue, was_forwarded=message.was_forwarded
        )
        held = arrived._replace(
            phase="claim" if needs_dedup else "ready",
            history=min(history_after(DeliveryMarks(history=message.history), was_in_hold_queue, returns), _MARKED),
            maybe_started=message.maybe_started or was_in_hold_queue or returns > 0,
            was_requeued_here=was_requeued_here,
            follows_a_start=not needs_dedup and message.task in world.started,
        )
        return _holding(world, held)

    def _advance(self, world: World, held: Held) -> Steps:
        """Yield the ways in which a delivery takes its next step towards the end of its task."""
        if held.is_in_table and not held.is_unacked and held.relay == "sent":
            # Without a copy under way, to notice the loss is the same as to take no further step.
            yield "notice the loss of", world
        if held.phase == "claim":
            yield from self._claim(world, held, "ready")
        elif held.phase == "ready" and held.maybe_started:
            yield from self._record_start(world, held)
        elif held.phase == "recording" and not held.relay:
            yield from self._claim(world, held, "recorded")
        elif held.phase == "recording" and held.relay == "sent" and self._may_fail(world):
            yield from self._claim(_fault(world), held, "recorded")
        elif held.phase in ("ready", "recorded"):
            yield "start", self._start(world, held)
        elif held.phase == "running":
            yield from self._finish(world, held)
        elif held.phase == "ack" and held.is_unacked:
            yield "acknowledge", self._acknowledge(world, held)

    def _claim(self, world: World, held: Held, next_phase: str) -> Steps:
        store = dict(world.store)
        is_discarded, is_repeat = self._rules.claim(store, world.worker, held)
        world = world._replace(store=tuple(sorted(store.items())))
        if is_discarded:
            yield "discard", _holding(world, held._replace(phase="ack"))
            return
        history = held.history or _MARKED * is_repeat
        follows_a_start = not history and held.message.task in world.started
        claimed = held._replace(phase=next_phase, history=history, follows_a_start=follows_a_start)
        claimed = claimed._replace(maybe_started=held.maybe_started or (is_repeat and held.was_requeued_here))
        yield "claim", _holding(world, claimed)
        if self._may_fail(world):
            # A maybe-started message whose start cannot be recorded runs anyway.
            unanswered = held._replace(phase="recorded") if held.phase == "recording" else held
            yield "lose the answer to the claim of", _holding(_fault(world), unanswered)

    def _record_start(self, world: World, held: Held) -> Steps:
        """As `HoldRelay.record_start`."""
        if not held.relay:
            yield "record the start of", _holding(world, held.with_relay()._replace(phase="recording"))
        if self._may_fail(world):
            yield "fail to record the start of", _holding(_fault(world), held._replace(phase="recorded"))

    def _start(self, world: World, held: Held) -> World:
        task = held.message.task
        if not held.history and not world.has_forgotten:
            if task in world.started_unmarked:
                world = world._replace(violation="two starts are unmarked")
            elif held.follows_a_start and self._has_claims(task):
                world = world._replace(violation="a second start is unmarked")
            world = world._replace(started_unmarked=world.started_unmarked | {task})
        running = held._replace(phase="running")
        return _holding(world._replace(started=world.started | {task}), running)

    def _has_claims(self, task: str) -> bool:
        """The repeated follow-ups of a message without a copy id are only marked, and may overtake the first ones."""
        return task == TASK or bool(self._scenario.sent[0].name)

    def _finish(self, world: World, held: Held) -> Steps:
        """As `publish_follow_ups`, and then the settlement."""
        task = held.message.task
        if self._scenario.has_follow_up and task == TASK:
            if held.copy.has_late_root and _may_have_published(held.history):
                follow_up = Stored(FOLLOW_UP, "", history=_MARKED)
            else:
                lineage = dedupe.lineage_of(_MESSAGES[TASK], held.copy)
                copies = dedupe.follow_copies(_MESSAGES[TASK], held.copy, lineage, [_MESSAGES[FOLLOW_UP]])
                follow_up = Stored(FOLLOW_UP, *copies)
            world = world._replace(queue=_plus(world.queue, follow_up))
            if self._may_fail(world):
                yield "lose the confirm for the follow-up of", _holding(_fault(world), held)
        ended = held._replace(phase="ack", has_ended=True)
        yield "finish", _holding(world._replace(ended=world.ended | {task}), ended)

    def _acknowledge(self, world: World, held: Held) -> World:
        task = held.message.task
        if held.has_ended and self._scenario.only_kills:
            violation = "it is acknowledged twice" if task in world.acknowledged else ""
            world = world._replace(acknowledged=world.acknowledged | {task}, violation=violation)
        return _holding(world, held._replace(phase="gone", is_unacked=False))

    def _return(self, world: World, held: Held) -> Steps:
        """As `AmqpSettler`: hand back a task that waits for a limit, or whose process has died."""
        if not world.moves_left or held.phase not in ("ready", "running"):
            return
        world = world._replace(moves_left=world.moves_left - 1)
        is_unchanged = held.phase == "ready" and (held.maybe_started or held.history == held.message.history)
        if is_unchanged and held.is_unacked and not held.is_from_hold_queue:
            requeued = world._replace(queue=_plus(world.queue, held.message._replace(was_requeued=True)))
            if not held.maybe_started:
                requeued = _with_worker(requeued, requeued=_plus(world.worker.requeued, held.message.name))
            yield "requeue", _holding(requeued, held._replace(phase="gone", is_unacked=False))
        world, name = self._name_copy(world, held)
        if not name:
            return
        history = _MARKED if held.phase == "running" else held.history
        world = world._replace(queue=_plus(world.queue, Stored(held.message.task, name, history, held.maybe_started)))
        yield "return a copy of", _holding(world, held._replace(phase="ack"))
        if self._may_fail(world):
            # As `DeliveryDispatcher.offer`.
            doubted = held._replace(phase="claim", history=_MARKED, maybe_started=True)
            yield "lose the confirm for the copy of", _holding(_fault(world), doubted)

    def _name_copy(self, world: World, held: Held, *, is_unclaimed: bool = False) -> tuple[World, str]:
        store = dict(world.store)
        name = self._rules.name_copy(store, world.worker, held, is_unclaimed=is_unclaimed)
        return world._replace(store=tuple(sorted(store.items()))), name

    def _relay(self, world: World, held: Held) -> Steps:
        """As `HoldRelay.move`. Its thread may be slow, and goes on after the delivery has left the table."""
        may_relay = world.moves_left > 0 and not self._scenario.only_kills
        if may_relay and not held.relay and held.phase in ("claim", "ready", "running"):
            yield "decide to relay", _holding(world._replace(moves_left=world.moves_left - 1), held.with_relay())
        if held.relay != "wanted":
            return
        world, name = self._name_copy(world, held, is_unclaimed=held.is_relayed_unclaimed)
        if not name or not held.is_in_table:
            yield "give up the relay of", _holding(world, held.without_relay())
        if not name:
            return
        copy = held.relayed._replace(name=name)
        world = _with_worker(world, hold_queue=_plus(world.worker.hold_queue, copy))
        yield "relay", _holding(world, held.without_relay()._replace(relay="sent", relayed=copy))
        if self._may_fail(world):
            world = _with_worker(world, orphans=_plus(world.worker.orphans, (name, held.has_ended)))
            unrelayed = held.without_relay()._replace(phase="recorded" if held.phase == "recording" else held.phase)
            yield "lose the confirm for the relay of", _holding(_fault(world), unrelayed)


def _expired(message: Stored) -> Stored:
    return message._replace(was_requeued=False, was_in_hold_queue=True, was_forwarded=True)


def _way_to(world: World, came_from: dict[World, tuple[World, str] | None]) -> list[str]:
    steps: list[str] = []
    while (origin := came_from[world]) is not None:
        world, step = origin
        steps.append(step)
    return steps[::-1]
