"""Copies of one message: whatever fails in between, one of them is run, and where each holder knows what it has, only one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from celeriac._core.model.errors import BackendUnavailable
from celeriac._core.model.message import Message
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.dedupe import (
    CopyId,
    Deduplicator,
    follow_copy,
    parse_copy_id,
    unclaimed_copy,
)
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.base.state import StateStore
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.sqlite.kv import SqliteKv

MESSAGE = Message("a", "t", "q", b'{"retries":0}', b"[]")
_numbers = count()


def first_copy() -> str:
    """Return the copy id of an original with a root of its own."""
    return CopyId(root=f"r{next(_numbers)}", nonce="0").text()


def is_copy(text: str) -> bool:
    return parse_copy_id(text).generation > 0


class WeakKv(SqliteKv):
    """A store that may fail a call, before or after it has its effect."""

    fails: str = ""

    def _failing(self, call: Callable[[], Any]) -> Any:
        fails, self.fails = self.fails, ""
        if fails == "before":
            raise BackendUnavailable("away")
        answer = call()
        if fails == "after":
            raise BackendUnavailable("away")
        return answer

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        return self._failing(lambda: SqliteKv.get_many(self, keys))

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        return self._failing(lambda: SqliteKv.add_if_absent(self, key, value, ttl_s))

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        return self._failing(lambda: SqliteKv.compare_and_set(self, key, old, new, ttl_s))


def make_store() -> tuple[WeakKv, StateStore]:
    backend = MemoryBackend(f"memory://doubles-{next(_numbers)}", {})
    backend.kv = WeakKv(backend._handle)
    return backend.kv, StateStore(backend, AmqpBroker("amqp://", {}), "amqp", namespace="here")


@dataclass(eq=False)
class Lying:
    """One copy in the broker."""

    text: str
    redelivered: bool = False
    owner: int | None = None
    """Which connection has it, by its number; None: it waits in the queue."""


@dataclass(eq=False)
class Owner:
    """A node: what it believes to have, and by which connection."""

    deduplicator: Deduplicator
    connection: int
    believes: list[tuple[Lying, int]] = field(default_factory=list)


class DuplicatesMachine(RuleBasedStateMachine):
    """One message, some nodes, a broker that gives back what a dead connection had, and a store that may fail."""

    honest = False
    """True: a node knows at once when its connection is gone, and the store neither fails nor forgets."""

    def __init__(self) -> None:
        super().__init__()
        self.kv, self.store = make_store()
        self.lying = [Lying(self.first())]
        self.connections = count()
        self.owners = [self.new_owner() for _ in range(3)]
        self.ends = 0

    def first(self) -> str:
        return first_copy()

    def new_owner(self) -> Owner:
        return Owner(Deduplicator(self.store), next(self.connections))

    def _gone(self, connection: int) -> None:
        for each in self.lying:
            if each.owner == connection:
                each.owner, each.redelivered = None, True

    def _ack(self, item: tuple[Lying, int]) -> bool:
        """Settled, if the connection by which it came has it still."""
        lying, connection = item
        if lying in self.lying and lying.owner == connection:
            self.lying.remove(lying)
            return True
        return False

    def _receive(self, owner: Owner, lying: Lying) -> None:
        lying.owner = owner.connection
        if lying.redelivered or is_copy(lying.text):
            try:
                (ours,) = owner.deduplicator.claim([(MESSAGE, lying.text)])
            except StoreUnavailable:
                lying.owner, lying.redelivered = None, True
                return
            if not ours:
                self._ack((lying, owner.connection))
                return
        owner.believes.append((lying, owner.connection))

    def _pick(self, at: int, which: int) -> tuple[Owner, tuple[Lying, int] | None]:
        owner = self.owners[at]
        return owner, owner.believes[which % len(owner.believes)] if owner.believes else None

    @rule(at=st.integers(0, 2), which=st.integers(0, 5))
    def deliver(self, at: int, which: int) -> None:
        """The broker gives one that waits to a node."""
        waiting = [each for each in self.lying if each.owner is None]
        if waiting:
            self._receive(self.owners[at], waiting[which % len(waiting)])

    @rule(
        at=st.integers(0, 2),
        which=st.integers(0, 5),
        dies=st.sampled_from(["", "", "before", "between"]),
        keeps=st.booleans(),
    )
    def copy(self, at: int, which: int, dies: str, keeps: bool) -> None:
        """A node publishes a copy and acknowledges the original; it may die before either, and may get the copy itself."""
        owner, item = self._pick(at, which)
        if item is None:
            return
        try:
            (text,) = owner.deduplicator.copies([(MESSAGE, item[0].text)])
        except StoreUnavailable:
            return
        if text is None:
            assert not self.honest, "whoever has a message in his hands may copy it"
            return
        if dies == "before":
            self.die(at)
            return
        copied = Lying(text)
        self.lying.append(copied)
        if dies == "between":
            self.die(at)
            return
        if keeps:
            self._receive(owner, copied)
        owner.believes.remove(item)
        self._ack(item)

    @rule(at=st.integers(0, 2), which=st.integers(0, 5))
    def end(self, at: int, which: int) -> None:
        """A node has run it and acknowledges."""
        owner, item = self._pick(at, which)
        if item is not None:
            owner.believes.remove(item)
            if self._ack(item):
                self.ends += 1
                self.buried = item[0].text

    @rule(at=st.integers(0, 2))
    def die(self, at: int) -> None:
        """A node dies, and another one begins."""
        self._gone(self.owners[at].connection)
        self.owners[at] = self.new_owner()

    @rule(at=st.integers(0, 2), noticed=st.booleans())
    def lose_connection(self, at: int, noticed: bool) -> None:
        """What a node had is given back. It may believe for a while that it has it still."""
        owner = self.owners[at]
        self._gone(owner.connection)
        owner.connection = next(self.connections)
        if noticed or self.honest:
            owner.believes.clear()

    @precondition(lambda self: not self.honest)
    @rule(fails=st.sampled_from(["before", "after"]))
    def fail(self, fails: str) -> None:
        """The next call of the store fails."""
        self.kv.fails = fails

    @precondition(lambda self: not self.honest)
    @rule()
    def forget(self) -> None:
        """The lifetime of what is recorded is over."""
        self.kv.fails = ""
        with self.store.session() as kv:
            kv.delete_many(list(kv.scan("")))

    @precondition(lambda self: self.ends)
    @rule()
    def revive(self) -> None:
        """It was buried at its end, and is put back: whatever is recorded, it runs."""
        if not self.lying:
            self.ends -= 1
            self.lying.append(Lying(unclaimed_copy(self.buried)))

    buried = ""
    """The copy that ended last, which is the one that a dead letter holds."""

    @invariant()
    def something_is_left_until_it_has_ended(self) -> None:
        """The message is never lost."""
        assert self.lying or self.ends

    @invariant()
    def it_ends_once(self) -> None:
        """Where every node knows what it has."""
        if self.honest:
            assert self.ends <= 1

    def teardown(self) -> None:
        """All nodes die; whoever comes after them ends what is left."""
        self.kv.fails = ""
        for at in range(3):
            self.die(at)
        while self.lying:
            self.deliver(0, 0)
            self.end(0, 0)
        assert self.ends == 1 if self.honest else self.ends


class HonestMachine(DuplicatesMachine):
    honest = True


class ForeignMachine(DuplicatesMachine):
    """The message comes from a sender that says nothing of copies."""

    def first(self) -> str:
        return ""


class FollowUpMachine(DuplicatesMachine):
    """The message was published twice, since the task it follows from was run twice."""

    honest = True

    def __init__(self) -> None:
        super().__init__()
        self.lying.append(Lying(self.first()))

    def first(self) -> str:
        return follow_copy(0)

    def _receive(self, owner: Owner, lying: Lying) -> None:
        lying.redelivered = True  # what follows from a task is always claimed
        super()._receive(owner, lying)


@pytest.mark.parametrize("machine", [DuplicatesMachine, HonestMachine, ForeignMachine, FollowUpMachine])
def test_one_copy_of_a_message_runs_under_any_sequence_of_failures(machine: type[DuplicatesMachine]) -> None:
    run_state_machine_as_test(machine)


def test_only_the_first_claimed_of_an_original_and_its_copy_runs() -> None:
    for original_first in (True, False):
        _, store = make_store()
        first, copier, other = first_copy(), Deduplicator(store), Deduplicator(store)
        (copy,) = copier.copies([(MESSAGE, first)])
        assert copy is not None
        order = [first, copy] if original_first else [copy, first]
        assert other.claim([(MESSAGE, text) for text in order]) == [True, False]


def test_a_node_cannot_copy_a_message_that_another_node_has_since_claimed() -> None:
    _, store = make_store()
    first, stale, other = first_copy(), Deduplicator(store), Deduplicator(store)
    assert stale.claim([(MESSAGE, first)]) == [True]
    assert other.claim([(MESSAGE, first)]) == [True]
    assert stale.copies([(MESSAGE, first)]) == [None], "it is in the hands of another"
    (copy,) = other.copies([(MESSAGE, first)])
    assert copy is not None
    assert stale.copies([(MESSAGE, first)]) == [None], "that would take from the copy what it rests on"
    assert other.claim([(MESSAGE, copy)]) == [True]


def test_two_messages_that_were_sent_with_one_id_are_both_run() -> None:
    _, store = make_store()
    deduplicator = Deduplicator(store)
    assert deduplicator.claim([(MESSAGE, first_copy()), (MESSAGE, first_copy())]) == [True, True]


def test_follow_ups_are_distinguished_from_their_siblings_and_from_the_next_attempt() -> None:
    _, store = make_store()
    deduplicator = Deduplicator(store)
    again = Message("a", "t", "q", b'{"retries":1}', b"[]")
    replaced = Message("a", "t", "q", b'{"retries":0,"replaced_task_nesting":1}', b"[]")
    pairs = [(MESSAGE, follow_copy(0)), (MESSAGE, follow_copy(1)), (again, follow_copy(0)), (replaced, follow_copy(0))]
    assert deduplicator.claim(pairs) == [True] * 4
    assert deduplicator.claim([(message, follow_copy(read_ordinal(text))) for message, text in pairs]) == [False] * 4


def test_a_copy_whose_headers_a_server_has_sorted_is_known() -> None:
    _, store = make_store()
    sent = Message("a", "t", "q", b'{"task":"t","id":"a","retries":0,"timelimit":[null,null]}', b"[]")
    moved = Message("a", "t", "q", b'{"id":"a","retries":0,"task":"t","timelimit":[null,null]}', b"[]")
    (copy,) = Deduplicator(store).copies([(sent, "")])
    assert copy is not None
    assert Deduplicator(store).claim([(sent, "")]) == [True]
    assert Deduplicator(store).claim([(moved, copy)]) == [False]


def read_ordinal(text: str) -> int:
    return int(parse_copy_id(text).root[1:])


@pytest.mark.parametrize("order", [1, -1])
def test_only_one_of_two_duplicates_runs_however_often_they_are_copied_during_an_outage(order: int) -> None:
    _, store = make_store()
    node = Deduplicator(store)
    store.breaker.is_down = True
    names = [follow_copy(0, "parent")]
    for _ in range(3):
        (name,) = node.copies([(MESSAGE, names[-1])])
        assert name is not None
        assert name not in names
        names.append(name)
    store.breaker.is_down = False
    assert node.claim([(MESSAGE, names[-1]), (MESSAGE, follow_copy(0, "parent"))][::order]) == [True, False]


def test_without_a_store_every_copy_is_run() -> None:
    deduplicator = Deduplicator(None)
    (copy,) = deduplicator.copies([(MESSAGE, "")])
    assert copy is not None
    assert is_copy(copy)
    assert deduplicator.claim([(MESSAGE, ""), (MESSAGE, copy)]) == [True, True]


@pytest.mark.parametrize("text", ["", "nonsense", "a:b:c:d", "a:1:c", "a:1:c:d:e", "ä:1:b:c", "x" * 200])
def test_an_unreadable_copy_id_counts_as_an_original(text: str) -> None:
    assert parse_copy_id(text) == parse_copy_id("")
    assert not is_copy(text)
