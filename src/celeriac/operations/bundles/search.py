"""The search of a broker for the messages of one bundle.

A bundle keeps no list of its calls, and they may be in any queue. The search therefore reads the front of every queue,
and the bundle's own lanes, which it finds however long the queue is.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from celeriac._core.model.marks.bundles import BUNDLE_LANE, NOTE_LANE, NOTE_TASK
from celeriac._core.model.marks.cancel_scope import scope_of
from celeriac._core.model.message import CountLimits, DeadLetter, Depth, Message, MessageState, PeekedMessage
from celeriac._features.durable.journals.messages import without_spent_timers
from celeriac.operations.connections import Connections

_MESSAGES_MAX = 2000
"""The most messages that are read of one queue in one state."""
_QUEUES_MAX = 50
_FAILED_NOTES_MAX = 200
_STATES: tuple[MessageState, ...] = ("delayed", "ready", "claimed")
"""In the order in which a message passes through them, so that one that moves on meanwhile is still found."""


class FoundCalls(NamedTuple):
    """The calls of a bundle that were seen in one queue and state."""

    depth: Depth
    first: PeekedMessage
    number: int
    is_lower_bound: bool


@dataclass
class Findings:
    """The messages of a bundle that a search has seen."""

    calls: list[FoundCalls] = field(default_factory=list)
    parked_calls: list[DeadLetter] = field(default_factory=list)
    notes: list[tuple[Depth, PeekedMessage]] = field(default_factory=list)
    stopped_notes: list[DeadLetter] = field(default_factory=list)
    """The notes that are parked, dead letters or kept failures. No worker runs them until somebody acts."""
    searched_in_part: set[str] = field(default_factory=set)
    """The queues that may have further messages of the bundle."""


class BundleSearch:
    """One search. On a broker that does not show its queues, it finds only parked messages, dead letters and failures."""

    def __init__(self, connections: Connections, bundle_id: str) -> None:
        self._connections = connections
        self._broker = connections.broker()
        self._admin = connections.admin()
        self._bundle_id = bundle_id
        self._found = Findings()

    def run(self) -> Findings:
        """Search all queues."""
        depths = self._admin.depth_up_to((), CountLimits.each(_MESSAGES_MAX + 1))
        used = [each for each in depths if each.ready or each.delayed or each.claimed or each.parked or each.dead]
        self._found.searched_in_part.update(depth.queue for depth in used[_QUEUES_MAX:])

        for depth in used[:_QUEUES_MAX]:
            if self._broker.facts.admin_sees_all:  # on RabbitMQ, looking at a message would mark it as redelivered
                self._search_queue(depth)
            if depth.parked or depth.dead:
                self._search_letters(depth.queue)

        self._found.stopped_notes += self._failed_notes()
        return self._found

    def _search_queue(self, depth: Depth) -> None:
        for state in _STATES:
            views = self._admin.peek(depth.queue, _MESSAGES_MAX, state)
            is_cut = len(views) >= _MESSAGES_MAX or (depth.is_estimate and state != "claimed")
            if is_cut:
                self._found.searched_in_part.add(depth.queue)
                views = self._with_own_lanes(depth.queue, state, views)

            self._found.notes += [(depth, view) for view in views if self._is_note(view.message)]
            calls = [view for view in views if self._is_call(view.message)]
            if live := without_spent_timers(self._connections.app, calls):
                self._found.calls.append(FoundCalls(depth, live[0], len(live), is_cut))

    def _with_own_lanes(
        self, queue: str, state: MessageState, views: Sequence[PeekedMessage]
    ) -> Sequence[PeekedMessage]:
        """Add the first message of each of the bundle's lanes that `views` has nothing of."""
        lanes = self._broker.lanes
        if lanes is None:
            return views

        unseen = {BUNDLE_LANE + self._bundle_id, NOTE_LANE + self._bundle_id} - {view.message.lane for view in views}
        found = (lanes.lane(queue, name) for name in unseen)
        firsts = [lane.first for lane in found if lane is not None and not lane.is_parked]
        return [*views, *(first for first in firsts if first is not None and first.state == state)]

    def _search_letters(self, queue: str) -> None:
        letters = self._admin.dead(queue, _MESSAGES_MAX)
        if len(letters) >= _MESSAGES_MAX:
            self._found.searched_in_part.add(queue)

        # A call that is a dead letter has ended, so only a parked one holds the bundle up.
        self._found.parked_calls += [each for each in letters if each.parked and self._is_call(each.message)]
        self._found.stopped_notes += [each for each in letters if self._is_note(each.message)]

    def _failed_notes(self) -> Iterator[DeadLetter]:
        failures = self._broker.failures
        if failures is None:
            return

        for group in failures.groups():
            if group.task == NOTE_TASK:
                letters = failures.page(group.id, limit=_FAILED_NOTES_MAX).letters
                yield from (each for each in letters if each.failed and self._is_note(each.message))

    def _is_note(self, message: Message) -> bool:
        """Without lanes, only its arguments say which bundle a note is for."""
        if message.task != NOTE_TASK:
            return False
        return self._bundle_id in message.lane or self._bundle_id.encode() in message.headers + message.body

    def _is_call(self, message: Message) -> bool:
        return message.task != NOTE_TASK and self._bundle_id in scope_of(message).ancestors
