"""Hypothesis state machine that applies the same operations to a broker and a reference model, and compares them."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import ClassVar

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from msgspec.structs import replace

from celeriac._core.model.message import Ack, Bury, ClaimRequest, Depth, Message, Priority, Requeue, Settlement, Verdict
from celeriac._core.model.ports import Broker, BrokerAdmin
from celeriac_conformance.base import prompt_s
from celeriac_conformance.broker.base import NEVER_S, BrokerTestBase, wait_for_ready_count
from celeriac_conformance.broker.model import ReferenceBroker
from celeriac_conformance.broker.taking import is_pushed, take_as_worker

_QUEUES = ("alpha", "beta")
_LANES = ("fair-1", "fair-2", "ordered-1", "ordered-2")
_VERDICTS: tuple[Verdict, ...] = (
    Ack(),
    Requeue(),
    Requeue(crashed=True),
    Requeue(after_s=NEVER_S),
    Bury("no use"),
    Bury("unknown", parked=True),
)

_a_queue = st.sampled_from(_QUEUES)
_some_queues = st.lists(_a_queue, min_size=1, max_size=2, unique=True)
_a_limit = st.integers(1, 5)
_numbers = st.lists(st.integers(0, 9), min_size=1, max_size=4)
_an_index = st.integers(0, 1000)
_Pick = tuple[int, Verdict, bool, bool]
_picks = st.lists(
    st.tuples(_an_index, st.sampled_from(_VERDICTS), st.integers(0, 3).map(lambda one: one == 0), st.booleans()),
    min_size=1,
    max_size=5,
)
"""Settlements to make, each as (receipt index, verdict, use an outdated receipt, add a follow-up)."""


class BrokerMachine(RuleBasedStateMachine):
    """One random operation sequence on a fresh store."""

    suite: ClassVar[BrokerTestBase]
    """The suite instance that creates the stores."""

    def __init__(self) -> None:
        super().__init__()
        self.broker: Broker = self.suite.make(self.suite.fresh_url())
        self.broker.open()
        suite = self.suite
        self.model = ReferenceBroker(
            self.broker.facts,
            suite.larger_goes_first,
            suite.unset_priority,
            suite.marks_unseen_redelivered,
            suite.prefers_crashed,
        )
        self._count = 0
        self._uses_lanes = False
        self._pushed_queues: set[str] = set()
        """The queues whose ready messages may be in this process, where the server cannot count them."""

    @initialize(uses_lanes=st.booleans())
    def choose_lanes(self, uses_lanes: bool) -> None:
        """Leave lanes out of some histories, where they would make the other sequences rare."""
        self._uses_lanes = uses_lanes

    def teardown(self) -> None:
        """Take all remaining messages to check that none was lost, then close the broker."""
        try:
            if sys.exc_info()[0] is None:  # do not mask the error of a failed operation
                self._empty()
        finally:
            self.broker.close()

    def _empty(self) -> None:
        for queue in self.model.paused & set(_QUEUES):
            self._admin.pause(queue, False)
        self.model.paused.clear()
        if self._has_lanes():
            self.skip_lanes(frozenset())
        while self.model.deliverable(_QUEUES):
            if not self.model.must_deliver(_QUEUES):
                settlements = [Settlement(receipt, Ack()) for receipt in self.model.held()]
                assert list(self.broker.settle(settlements).stale) == self.model.settle(settlements)
            deliveries = take_as_worker(self.broker, _QUEUES, 50, prompt_s())
            self.model.delivered(_QUEUES, 50, deliveries)
            if ordered := [Settlement(each.receipt, Ack()) for each in deliveries if each.message.ordered]:
                assert list(self.broker.settle(ordered).stale) == self.model.settle(ordered)
        assert not take_as_worker(self.broker, _QUEUES, 50, 0.0), "more messages were delivered than published"

    @property
    def _admin(self) -> BrokerAdmin:
        assert self.broker.admin is not None
        return self.broker.admin

    def _stop_consuming(self, queue: str) -> None:
        """Let the server have all ready messages of a queue."""
        self.broker.stop_consuming([queue])
        self._pushed_queues.discard(queue)
        if is_pushed(self.broker):
            wait_for_ready_count(self._admin, queue, self.model.depth(queue).ready)

    def _has_admin(self) -> bool:
        return self.broker.admin is not None

    def _has_lanes(self) -> bool:
        return self._uses_lanes and self.broker.facts.lanes == "ordered"

    def _message(self, queue: str, priority: Priority, far: bool) -> Message:
        self._count += 1
        name = f"m{self._count}"
        later = time.time() + NEVER_S if far and self.broker.facts.delays else None
        return Message(name, f"task-{self._count % 3}", queue, b"{}", name.encode(), priority=priority, eta_at=later)

    def _priority(self, number: int) -> Priority:
        """Return `number` if the broker has ten priority levels, else a named priority."""
        if self.broker.facts.priorities == 10:
            return number
        names: tuple[Priority, ...] = (None, "low", "normal", "high")
        return names[number % len(names)]

    @rule(queue=_a_queue, numbers=_numbers)
    def publish(self, queue: str, numbers: Sequence[int]) -> None:
        """Publish a batch with mixed priorities. About one message in nine is delayed beyond the end of the test."""
        batch = [self._message(queue, self._priority(number), far=number % 9 == 8) for number in numbers]
        self.broker.publish(batch)
        self.model.publish(batch)

    @rule(queue=_a_queue, count=st.integers(1, 4))
    def publish_plainly(self, queue: str, count: int) -> None:
        """Publish messages one at a time without a priority, so that only their order matters."""
        for _ in range(count):
            message = self._message(queue, None, far=False)
            self.broker.publish([message])
            self.model.publish([message])

    @precondition(_has_lanes)
    @rule(queue=_a_queue, lanes=st.lists(st.sampled_from(_LANES), min_size=1, max_size=8), number=st.integers(0, 29))
    def publish_to_lanes(self, queue: str, lanes: Sequence[str], number: int) -> None:
        """Publish a batch to lanes. Some batches have a priority where the lane is not ordered."""
        batch: list[Message] = []
        for lane in lanes:
            ordered = lane.startswith("ordered")
            priority = None if ordered or number > 9 else self._priority(number)
            batch.append(replace(self._message(queue, priority, far=False), lane=lane, ordered=ordered))
        self.broker.publish(batch)
        self.model.publish(batch)

    @precondition(_has_lanes)
    @rule(names=st.frozensets(st.sampled_from(_LANES), max_size=2))
    def skip_lanes(self, names: frozenset[str]) -> None:
        """Replace the lanes that takes leave out."""
        assert self.broker.lanes is not None
        self.broker.lanes.skip_lanes(names)
        self.broker.lanes.reopen_lanes(frozenset(_LANES) - names)
        self.model.skipped_lanes = names

    @precondition(_has_lanes)
    @rule(queues=_some_queues, index=_an_index, far=st.booleans())
    def take_and_retry(self, queues: list[str], index: int, far: bool) -> None:
        """Take, then acknowledge a message of a lane with a follow-up that has its id."""
        self.take(queues, 2)
        held = [each for each in self.model.entries.values() if each.state == "claimed" and each.message.lane]
        if held:
            entry = held[index % len(held)]
            retry = replace(
                entry.message, body=entry.message.body + b"+", eta_at=time.time() + NEVER_S if far else None
            )
            settlements = [Settlement(entry.receipt, Ack(), (), (retry,))]
            assert list(self.broker.settle(settlements).stale) == self.model.settle(settlements)

    @rule(queues=_some_queues, limit=_a_limit)
    def take(self, queues: list[str], limit: int) -> None:
        """Take messages and check the result against the model."""
        wait_s = prompt_s() if self.model.must_deliver(queues) else 0.0
        if is_pushed(self.broker):
            self._pushed_queues.update(queues)
        self.model.delivered(queues, limit, take_as_worker(self.broker, queues, limit, wait_s))

    @rule(queues=_some_queues, limit=_a_limit, picks=_picks, claim=st.booleans())
    def take_and_settle(self, queues: list[str], limit: int, picks: Sequence[_Pick], claim: bool) -> None:
        """Take, then settle: a worker's most common sequence."""
        self.take(queues, limit)
        self.settle(picks, queues[0], claim)

    @rule(picks=_picks, queue=_a_queue, claim=st.booleans())
    def settle(self, picks: Sequence[_Pick], queue: str, claim: bool) -> None:
        """Settle a batch, including outdated receipts, with follow-ups if the broker supports them."""
        held = self.model.held()
        late = self.model.late()
        settlements: list[Settlement] = []
        for index, verdict, is_late, follows in picks:
            receipts = (late if is_late else held) or self.model.receipts
            if not receipts:
                continue
            follow_ups = (self._message(queue, None, far=False),) if follows and self.broker.facts.atomic_commit else ()
            settlements.append(Settlement(receipts[index % len(receipts)], verdict, (), follow_ups))
        then_take = ClaimRequest(_QUEUES, 3) if claim else None
        expected = self.model.settle(settlements)
        settled = self.broker.settle(settlements, then_take)
        assert sorted(settled.stale, key=repr) == sorted(expected, key=repr), (
            "the reported stale settlements differ from the model's"
        )
        if then_take is None or not self.broker.facts.claims_in_settle:
            assert not settled.deliveries
        else:
            self.model.delivered(_QUEUES, 3, settled.deliveries)

    @precondition(_has_admin)
    @rule(queue=_a_queue, index=_an_index, tool=st.sampled_from(("pause", "resume", "purge", "drop", "cancel")))
    def run_admin_operation(self, queue: str, index: int, tool: str) -> None:
        """Pause, resume, purge, drop or cancel, as an operator would."""
        self._stop_consuming(queue)
        if tool in ("pause", "resume"):
            if not self.broker.facts.pauses:
                return
            self._admin.pause(queue, tool == "pause")
            (self.model.paused.add if tool == "pause" else self.model.paused.discard)(queue)
        elif tool == "purge" and index % 4 == 0:  # keep purges rare: an empty queue exercises little
            assert self._admin.purge(queue) == self.model.purge(queue)
        elif tool == "drop" and (dead := self.model.dead()):
            name = dead[index % len(dead)]
            assert self._admin.drop([name]) == self.model.drop([name])
        elif tool == "cancel" and self.model.entries:
            name = list(self.model.entries)[index % len(self.model.entries)]
            self._admin.cancel([name])
            self.model.cancel(name)

    @precondition(_has_admin)
    @rule(index=_an_index, every=st.booleans())
    def revive(self, index: int, every: bool) -> None:
        """Revive one dead letter, or all of them."""
        dead = self.model.dead()
        names = dead if every or not dead else [dead[index % len(dead)]]
        # The contract does not say in which order the letters of one call join an ordered lane.
        is_ordered = any(self.model.entries[name].message.ordered for name in names)
        for batch in [[name] for name in names] if is_ordered else [names]:
            assert self._admin.revive(batch) == self.model.revive(batch)

    @rule(reopen=st.booleans())
    def extend(self, reopen: bool) -> None:
        """Check that `extend` reports exactly the receipts that no longer claim a message.

        A durable broker may also be closed and reopened while nothing is claimed.
        """
        lost = self.broker.extend(self.model.receipts, 30.0)
        assert sorted(lost, key=repr) == sorted(self.model.lost(self.model.receipts), key=repr)
        if reopen and self.broker.facts.durability != "none" and not self.model.held():
            self.broker.close()
            self.broker.open()
            self._pushed_queues.clear()

    @precondition(_has_admin)
    @invariant()
    def counts_agree(self) -> None:
        """Check that `depth` and the dead letters match the model."""
        found = {each.queue: each for each in self._admin.depth(_QUEUES)}
        for queue in _QUEUES:
            expected = self.model.depth(queue)
            depth = found.get(queue, Depth(queue))
            if is_pushed(self.broker) and depth.ready < expected.ready:
                if queue not in self._pushed_queues:
                    wait_for_ready_count(self._admin, queue, expected.ready)
                depth = replace(depth, ready=expected.ready)
            assert depth == expected
        assert sorted(each.message.id for each in self._admin.dead(None, 1000)) == sorted(self.model.dead())
