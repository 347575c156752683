"""Copies of one RabbitMQ message: whatever fails in between, some copy runs, and a second start is marked."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Any, NamedTuple

import pytest

from celeriac._core.model.message import Message
from celeriac.adapters.amqp import dedupe
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.dedupe import (
    CopyId,
    Deduplicator,
    DedupRecord,
    DedupRequest,
    DedupResult,
    alias_of,
    dedup_key,
    follow_copies,
    identify,
    next_copy,
    original_copy,
    parse_copy_id,
)
from celeriac.adapters.base.state import StateStore
from celeriac.adapters.memory.backend import MemoryBackend
from support.amqp_interleavings import TASK, Held, Rules, Scenario, Search, Stored, Worker

pytestmark = pytest.mark.slow

NAMED = (Stored(TASK, "root:0:"),)
UNNAMED = (Stored(TASK, ""),)
FORWARDED_TWICE = (Stored(TASK, "root:0:", was_forwarded=True),) * 2
PUBLISHED_TWICE = (Stored(TASK, "root:0:a"), Stored(TASK, "root:0:b"))

SMALL = {
    "an ordinary task": Scenario(NAMED, moves=1, faults=1),
    "two moves without a copy id": Scenario(UNNAMED, moves=2, faults=0),
    "two moves": Scenario(NAMED, moves=2, faults=0),
    "a follow-up": Scenario(NAMED, moves=0, faults=1, has_follow_up=True),
    "forwarded twice": Scenario(FORWARDED_TWICE, moves=1, faults=0),
    "published twice": Scenario(PUBLISHED_TWICE, moves=1, faults=0),
    "a kill during a return": Scenario(NAMED, moves=1, faults=1, only_kills=True),
}
LARGE = {
    "a task without a copy id": Scenario(UNNAMED, moves=1, faults=1),
    "three moves": Scenario(NAMED, moves=3, faults=0),
    "two faults": Scenario(NAMED, moves=0, faults=2),
    "a follow-up without a copy id": Scenario(UNNAMED, moves=0, faults=1, has_follow_up=True),
    "forwarded twice, with a fault": Scenario(FORWARDED_TWICE, moves=0, faults=1),
    "published twice, with a kill": Scenario(PUBLISHED_TWICE, moves=1, faults=1, only_kills=True),
}


@pytest.mark.parametrize(
    "scenario",
    [
        *(pytest.param(scenario, id=name) for name, scenario in SMALL.items()),
        *(pytest.param(scenario, id=name, marks=pytest.mark.proof) for name, scenario in LARGE.items()),
    ],
)
def test_in_every_interleaving_some_copy_runs_and_no_second_start_is_unmarked(scenario: Scenario) -> None:
    outcome = Search(Rules(), scenario).run()
    assert not outcome.violation, "\n".join(outcome.steps)


class TokenClaim(NamedTuple):
    copy: CopyId
    owner: int
    number: int

    @property
    def token(self) -> str:
        return f"{self.owner}.{self.number}"


class TokenRules(Rules):
    """A design that loses tasks. A copy names the claim under which it was made, and a newer claim discards it."""

    has_identities = True

    def needs_dedup(self, text: str, *, was_delivered: bool, was_forwarded: bool) -> bool:
        return was_delivered or not dedupe.is_original_copy(text)

    def claim(self, store: dict[Any, Any], worker: Worker, held: Held) -> tuple[bool, bool]:
        if held.phase == "recording" and held.is_from_hold_queue:
            return False, False
        if not self._should_run(store.get(TASK), held.copy):
            return True, False
        self._record(store, worker, held.copy)
        return False, False

    def name_copy(self, store: dict[Any, Any], worker: Worker, held: Held, *, is_unclaimed: bool) -> str:
        recorded = store.get(TASK)
        is_taken_over = recorded is not None and recorded.copy == held.copy and recorded.owner != worker.identity
        if is_taken_over or not self._should_run(recorded, held.copy):
            return ""
        return f"{next_copy(held.copy)}_{self._record(store, worker, held.copy).token}"

    def _record(self, store: dict[Any, Any], worker: Worker, copy: CopyId) -> TokenClaim:
        claim = TokenClaim(copy, worker.identity, store[TASK].number + 1 if TASK in store else 1)
        store[TASK] = claim
        return claim

    def _should_run(self, recorded: TokenClaim | None, copy: CopyId) -> bool:
        if recorded is None or recorded.copy == copy:
            return True
        if recorded.copy.generation >= copy.generation:
            return False
        _, _, base = copy.nonce.partition("_")
        return not base or base == recorded.token or recorded.copy.generation < copy.generation - 1


class NoDoubtRecorded(Rules):
    def judge_copy(self, recorded: DedupRecord | None, request: DedupRequest) -> DedupResult:
        return dedupe.judge_copy(recorded, request._replace(maybe_started=False))


class NoAliases(Rules):
    def name_copy(self, store: dict[Any, Any], worker: Worker, held: Held, *, is_unclaimed: bool) -> str:
        return next_copy(held.copy)


@pytest.mark.parametrize(
    ("rules", "scenario", "violation"),
    [
        (TokenRules, SMALL["two moves"], "lost"),
        (TokenRules, SMALL["forwarded twice"], "two starts are unmarked"),
        (NoDoubtRecorded, LARGE["a task without a copy id"], "a second start is unmarked"),
        (NoAliases, SMALL["published twice"], "two starts are unmarked"),
    ],
)
def test_the_search_finds_the_faults_of_other_rules(rules: type[Rules], scenario: Scenario, violation: str) -> None:
    outcome = Search(rules(), scenario).run()
    print(*outcome.steps, sep="\n")
    assert outcome.violation == violation


# ------------------------------------------------------------------------------------------------ through a real store

MESSAGE = Message("a", "t", "q", b'{"retries":0}', b"[]")
PARENT = Message("parent", "t", "q", b"{}", b"[]")
_numbers = count()


@pytest.fixture
def store() -> StateStore:
    backend = MemoryBackend(f"memory://duplicates-{next(_numbers)}", {})
    return StateStore(backend, AmqpBroker("amqp://", {}), "amqp", namespace="here")


def request(name: str, message: Message = MESSAGE, **facts: bool) -> DedupRequest:
    return DedupRequest(message, identify(name), **facts)


def fates(store: StateStore, requests: Sequence[DedupRequest]) -> list[str]:
    def fate(asked: DedupRequest, result: DedupResult) -> str:
        if dedupe.is_superseded(asked.copy, result.record.copy):
            return "discarded"
        return "marked" if result.is_repeat else "runs"

    return list(map(fate, requests, Deduplicator(store).deduplicate(requests)))


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (request("r:1:a"), request("r:0:"), "discarded"),
        (request("r:1:a"), request("r:1:b"), "discarded"),
        (request("r:1:a"), request("r:2:b"), "runs"),
        (request("r:0:", maybe_started=True), request("r:1:a"), "marked"),
        (request("r:0:"), request("r:0:"), "marked"),
        (request("r:1:a"), request("r:1:a", was_requeued_here=True), "runs"),
        (request("r:1:a", maybe_started=True), request("r:1:a", was_requeued_here=True), "marked"),
        (request("r:1:a", maybe_started=True), request("s:0:"), "runs"),
        (request("_r:1:a"), request("_r:1:b"), "discarded"),
        (request("_r:5:a"), request("_s:1:b"), "runs"),
        (request("", maybe_started=True), request("_s:1:b"), "marked"),
    ],
)
def test_the_fate_of_a_second_claim(
    store: StateStore, first: DedupRequest, second: DedupRequest, expected: str
) -> None:
    assert fates(store, [first, second]) == ["runs", expected]


def test_a_doubt_marks_only_the_next_call_that_reuses_a_task_id(store: StateStore) -> None:
    requests = [request("", maybe_started=True), request("_r:1:a"), request("_r:2:b"), request("_s:1:c")]
    assert fates(store, requests) == ["runs", "marked", "runs", "runs"]


def test_a_malformed_claim_is_overwritten(store: StateStore) -> None:
    store.set_many([(store.key("copies", dedup_key(request("r:1:a"))), b"\xff:9")], 60.0)
    assert fates(store, [request("r:1:a"), request("r:1:b")]) == ["runs", "discarded"]


def test_follow_ups_are_distinguished_from_their_siblings_and_from_the_next_attempt(store: StateStore) -> None:
    again = Message("a", "t", "q", b'{"retries":1}', b"[]")
    replaced = Message("a", "t", "q", b'{"retries":0,"replaced_task_nesting":1}', b"[]")
    for expected in ("runs", "discarded"):
        for messages in ([MESSAGE, MESSAGE], [again], [replaced]):
            requests = list(map(request, follow_copies(PARENT, CopyId("sent"), "parent", messages), messages))
            assert fates(store, requests) == [expected] * len(messages)


def test_each_snooze_runs_once_and_the_next_step_once_whichever_run_sends_it(store: StateStore) -> None:
    def sent_by(parent: Message, copy: CopyId, message: Message) -> DedupRequest:
        (name,) = follow_copies(parent, copy, dedupe.lineage_of(parent, copy), [message])
        return request(name, message)

    runs = [(Message("a", "t", "q", b"{}", b"[]"), CopyId("sent"))]
    for number in (1, 2, 3):
        snooze = Message("a", "t", "q", b"{}", b"[]", properties=b'{"celeriac_snoozes":%d}' % number)
        sent, repeated = sent_by(*runs[-1], snooze), sent_by(*runs[-1], snooze)
        assert fates(store, [sent, repeated]) == ["runs", "discarded"]
        runs.append((snooze, sent.copy))

    next_step = Message("b", "t", "q", b"{}", b"[]")
    assert fates(store, [sent_by(*run, next_step) for run in runs]) == ["runs", *["discarded"] * 3]


@pytest.mark.parametrize("order", [1, -1])
def test_only_one_of_two_duplicates_runs_however_often_one_is_moved_unclaimed(store: StateStore, order: int) -> None:
    names = follow_copies(PARENT, CopyId("sent"), "parent", [MESSAGE])
    for _ in range(3):
        name = alias_of(identify(names[-1]))
        assert name not in names
        names.append(name)
    (other,) = follow_copies(PARENT, CopyId("sent"), "parent", [MESSAGE])
    assert fates(store, [request(names[-1]), request(other)][::order]) == ["runs", "discarded"]


def test_only_a_newly_sent_message_passes_for_an_original() -> None:
    original = identify(original_copy())
    assert dedupe.is_original_copy(original.text())
    assert not any(map(dedupe.is_original_copy, [alias_of(original), next_copy(original), ""]))


@pytest.mark.parametrize("text", ["", "nonsense", "a:b:c:d", ":1:c", "a:1:c:d:e", "ä:1:b:c", "x" * 200])
def test_a_message_with_an_unreadable_copy_id_gets_a_late_root(text: str) -> None:
    assert parse_copy_id(text) is None
    assert identify(text).has_late_root
