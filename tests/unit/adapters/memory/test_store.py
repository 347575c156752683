"""What is particular to the memory store; the contract itself is proven by the conformance suites."""

from __future__ import annotations

import os
import threading
import uuid

import pytest

from celeriac._core.model.errors import BackendUnavailable, BrokerRejected, BrokerUnavailable
from celeriac._core.model.message import Ack, Bury, ClaimRequest, Message, Record, Requeue, Settlement, SettleResult
from celeriac._core.model.ports import Backend, Broker
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.memory.broker import MemoryBroker
from support.clock import ManualClock


def message(task_id: str, **fields: object) -> Message:
    return Message(id=task_id, task="t", queue="q", headers=b"{}", body=b"[]", **fields)  # type: ignore[arg-type]


@pytest.fixture
def url() -> str:
    return f"memory://{uuid.uuid4().hex}"


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def broker(url: str, clock: ManualClock) -> MemoryBroker:
    broker = MemoryBroker(url, {"lease_s": 6.0, "clock": clock})
    broker.open()
    return broker


@pytest.fixture
def backend(url: str, broker: MemoryBroker) -> MemoryBackend:
    assert broker.facts.store_id == url
    backend = MemoryBackend(url, {})
    backend.open()
    return backend


def test_the_classes_have_all_methods_of_their_ports(broker: MemoryBroker, backend: MemoryBackend) -> None:
    assert isinstance(broker, Broker)
    assert broker.admin is not None
    assert broker.bus is not None
    assert isinstance(backend, Backend)
    assert backend.waits is not None


def test_brokers_of_one_name_share_their_queues(broker: MemoryBroker, url: str) -> None:
    other = MemoryBroker(url, {})
    other.open()
    broker.publish([message("a")])
    assert [d.message.id for d in other.take(["q"], 9, 0)] == ["a"]


def test_a_lease_that_ends_returns_the_message_to_its_old_place(broker: MemoryBroker, clock: ManualClock) -> None:
    broker.publish([message("a"), message("b")])
    (first,) = broker.take(["q"], 1, 0)
    clock.advance(6.1)
    assert broker.sweep() == 1
    again = broker.take(["q"], 9, 0)
    assert [d.message.id for d in again] == ["a", "b"]
    assert (again[0].receipt.attempt, again[0].redelivered, again[0].crashes) == (2, True, 0)
    assert broker.settle([Settlement(first.receipt, Ack())]).stale == (first.receipt,)


def test_extend_renews_everything_and_names_what_is_lost(broker: MemoryBroker, clock: ManualClock) -> None:
    broker.publish([message("a")])
    (held,) = broker.take(["q"], 1, 0)
    for _ in range(5):
        clock.advance(4)
        assert list(broker.extend([held.receipt], 6.0)) == []
    clock.advance(6.1)
    assert broker.sweep() == 1
    assert list(broker.extend([held.receipt], 6.0)) == [held.receipt]


def test_a_jump_of_the_wall_clock_ends_no_lease(broker: MemoryBroker, clock: ManualClock) -> None:
    broker.publish([message("a")])
    (held,) = broker.take(["q"], 1, 0)
    clock.jump(1e6)
    assert broker.sweep() == 0
    assert list(broker.take(["q"], 1, 0)) == []
    assert list(broker.extend([held.receipt], 6.0)) == []


def test_a_stale_settlement_is_dropped_whole(broker: MemoryBroker, backend: MemoryBackend, clock: ManualClock) -> None:
    broker.publish([message("a")])
    (held,) = broker.take(["q"], 1, 0)
    clock.advance(7)
    (again,) = broker.take(["q"], 1, 0)
    late = Settlement(held.receipt, Ack(), (Record("a", "SUCCESS", b"1"),), (message("next"),))
    assert broker.settle([late], ClaimRequest(("q",), 9)) == SettleResult((held.receipt,), ())
    assert backend.read(["a"]) == [None]
    assert broker.settle([Settlement(again.receipt, Ack())]).stale == ()


def test_a_bad_follow_up_leaves_everything_as_it_was(broker: MemoryBroker, backend: MemoryBackend) -> None:
    broker.publish([message("a")])
    (held,) = broker.take(["q"], 1, 0)
    bad = Settlement(held.receipt, Ack(), (Record("a", "SUCCESS", b"1"),), (message("n", priority=10),))
    with pytest.raises(BrokerRejected, match="priority"):
        broker.settle([bad])
    assert backend.read(["a"]) == [None]
    assert broker.settle([Settlement(held.receipt, Ack())]).stale == ()


def test_release_later_waits_for_its_time_and_counts_the_crash(broker: MemoryBroker, clock: ManualClock) -> None:
    broker.publish([message("a")])
    (held,) = broker.take(["q"], 1, 0)
    broker.settle([Settlement(held.receipt, Requeue(10.0, crashed=True))])
    assert list(broker.take(["q"], 1, 0)) == []
    clock.advance(10.1)
    assert [d.crashes for d in broker.take(["q"], 1, 0)] == [1]


def test_a_revived_dead_letter_is_pending_again(broker: MemoryBroker, backend: MemoryBackend) -> None:
    broker.publish([message("a")])
    (held,) = broker.take(["q"], 1, 0)
    broker.settle([Settlement(held.receipt, Bury("why"), (Record("a", "FAILURE", b"x"),))])
    assert broker.admin.revive(["a"]) == 1
    assert backend.read(["a"]) == [None]
    assert broker.admin.dead(None, 9) == []
    assert [d.message.id for d in broker.take(["q"], 9, 0)] == ["a"]


def test_a_cancellation_covers_what_came_before_it_ran_out(broker: MemoryBroker, clock: ManualClock) -> None:
    broker.publish([message("a")])
    broker.admin.cancel(["a", "later"], keep_s=5.0)
    clock.advance(60)
    broker.admin.cancel(["other"])
    broker.publish([message("later")])
    assert [(d.message.id, d.cancelled) for d in broker.take(["q"], 9, 0)] == [("a", True), ("later", False)]


@pytest.mark.parametrize("priority", [-1, 10, "urgent", True, 2.5])
def test_an_invalid_priority_is_refused_by_name(broker: MemoryBroker, priority: object) -> None:
    with pytest.raises(BrokerRejected, match="priority="):
        broker.publish([message("ok"), message("a", priority=priority)])
    assert list(broker.take(["q"], 9, 0)) == []


def test_close_frees_a_thread_that_waits_in_take(broker: MemoryBroker) -> None:
    got: list[object] = []
    thread = threading.Thread(target=lambda: got.append(broker.take(["q"], 1, 30.0)))
    thread.start()
    broker.close()
    thread.join(10)
    assert not thread.is_alive()
    with pytest.raises(BrokerUnavailable, match="open"):
        broker.publish([message("a")])


def test_a_closed_backend_says_so(backend: MemoryBackend) -> None:
    backend.close()
    with pytest.raises(BackendUnavailable, match="open"):
        backend.read(["a"])


@pytest.mark.posix("needs fork")
def test_a_forked_child_starts_empty_with_free_locks(broker: MemoryBroker) -> None:
    broker.publish([message("a")])

    def fork() -> int:
        pid = os.fork()
        if pid == 0:
            thread = threading.Thread(target=lambda: os._exit(len(broker.take(["q"], 9, 0))))
            thread.start()
            thread.join(10)
            os._exit(99)
        return pid

    pid = broker._store.main._lock.run(10, fork)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert [d.message.id for d in broker.take(["q"], 9, 0)] == ["a"]


def test_a_receipt_is_not_used_again_while_the_clock_stands_still(broker: MemoryBroker) -> None:
    receipts = set()
    for batch in (["a"], ["b", "c"], ["d"]):
        broker.publish([message(name) for name in batch])
        taken = [each.receipt for each in broker.take(["q"], 9, 0)]
        assert broker.settle([Settlement(receipt, Ack()) for receipt in taken]).stale == ()
        receipts.update(taken)
    assert len(receipts) == 4


def test_ending_a_lease_returns_only_the_claims_of_that_broker(broker: MemoryBroker, url: str) -> None:
    other = MemoryBroker(url, {})
    other.open()
    broker.publish([message("a"), message("b")])
    assert broker.take(["q"], 1, 0)
    assert other.take(["q"], 1, 0)
    broker.end_lease()
    assert [each.message.id for each in other.take(["q"], 9, 0)] == ["a"]


def test_the_data_outlives_the_last_open_adapter(broker: MemoryBroker, url: str) -> None:
    broker.publish([message("a")])
    broker.close()
    other = MemoryBroker(url, {})
    other.open()
    assert [each.message.id for each in other.take(["q"], 9, 0)] == ["a"]


def test_a_backend_without_a_worker_removes_expired_results(backend: MemoryBackend, clock: ManualClock) -> None:
    for number in range(2000):
        backend.write([Record(f"t{number}", "SUCCESS", b"1", expires_s=1.0)])
        clock.advance(0.1)
    assert backend._store.main.read(lambda conn: conn.execute("select count(*) from result").fetchone()[0]) < 1000
