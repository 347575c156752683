"""Cluster-wide limits in the state store, and the keys of `limit_by`."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.memory.store import discard_memory_store, get_memory_store
from celeriac.core.engine.effects import ReleasePermits, RequestPermits
from celeriac.testing.clock import SandboxClock
from celeriac.worker.node.keys import MessageKeys
from celeriac.worker.node.permits import PermitStore

LEASE_S = 6.0


@pytest.fixture
def clock():
    return SandboxClock()


@pytest.fixture
def nodes(clock):
    get_memory_store("permits", clock)
    store = MemoryBackend("memory://permits", {})
    store.open()
    yield [PermitStore(store.kv, LEASE_S, clock) for _ in range(10)]
    store.close()
    discard_memory_store("permits")


def granted(node, count):
    return len(node.request(RequestPermits("t:", count, 0.0, 3)).starts)


def test_nodes_share_the_permits_of_a_concurrency_limit(nodes):
    assert [granted(nodes[0], 2), granted(nodes[1], 2), granted(nodes[2], 1)] == [2, 1, 0]
    nodes[0].release(ReleasePermits("t:", 1))
    nodes[0].flush()
    assert granted(nodes[2], 2) == 1


def test_the_permits_that_a_node_holds_count_in_its_next_request(nodes):
    node, other = nodes[:2]
    assert granted(node, 2) == 2
    assert granted(node, 2) == 1
    assert granted(node, 1) == 0
    assert granted(other, 1) == 0


def test_the_permits_that_a_node_holds_count_when_it_looks_for_those_of_dead_nodes(nodes, clock):
    node, dead = nodes[:2]
    assert granted(dead, 1) == 1
    assert granted(node, 2) == 2
    clock.move_to(clock.monotonic() + LEASE_S + 1)
    assert granted(node, 1) == 1


def test_the_permits_of_a_dead_node_come_back_with_its_lease_and_those_of_a_live_one_do_not(nodes, clock):
    dead, live, other = nodes[:3]
    assert (granted(dead, 2), granted(live, 1)) == (2, 1)
    for expected in (0, 0, 2):
        clock.move_to(clock.monotonic() + 2.1)
        live.flush()
        assert granted(other, 3) == expected


def test_a_node_whose_lease_has_lapsed_registers_its_permits_again(nodes, clock):
    assert granted(nodes[0], 2) == 2
    clock.move_to(clock.monotonic() + LEASE_S + 1)
    assert granted(nodes[1], 2) == 2
    nodes[0].flush()
    assert granted(nodes[2], 1) == 0


def test_after_an_outage_every_node_has_one_more_lease_to_keep_its_permits(nodes, clock):
    dead, live, other = nodes[:3]
    assert (granted(dead, 2), granted(live, 1)) == (2, 1)
    clock.move_to(clock.monotonic() + 2 * LEASE_S)
    other.note_outage(clock.monotonic())
    for expected in (0, 0, 0, 2):
        assert granted(other, 3) == expected
        clock.move_to(clock.monotonic() + 2.1)
        live.flush()


def test_ten_nodes_together_reserve_starts_at_the_global_rate(nodes, clock):
    starts = []
    for _ in range(100):
        for node in nodes:
            starts += node.request(RequestPermits("t:", 5, 0.02, 0)).starts
        clock.move_to(clock.monotonic() + 0.1)
    assert len([at for at in starts if at < starts[0] + 9.99]) == 500


def test_a_concurrency_permit_is_not_kept_when_the_rate_refuses_the_start(nodes):
    request = RequestPermits("t:", 1, 60.0, 3)
    assert nodes[0].request(request).starts
    assert not nodes[1].request(request).starts
    nodes[1].flush()
    assert granted(nodes[2], 3) == 2


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_the_key_depends_only_on_the_named_arguments_however_they_are_passed(serializer):
    app = Celeriac("keys", broker="memory://", task_serializer=serializer, set_as_current=False)

    @app.task(rate_limit=1, limit_by="user")
    def mail(text, user="ann"): ...

    calls = (lambda: mail.delay("a"), lambda: mail.delay("b", "ann"), lambda: mail.delay(user="ann", text="c"))
    key = MessageKeys(["json", "pickle"]).limit_key
    keys = [
        key(*app.producer.collect_messages(call), mail.policy.limits)
        for call in (*calls, lambda: mail.delay("a", "bo"))
    ]
    assert keys[0] == keys[1] == keys[2] != keys[3]
