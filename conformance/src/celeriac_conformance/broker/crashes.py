"""Broker crash tests: processes that use the store are killed or suspended at critical moments."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial

from celeriac._core.model.message import Ack, Delivery, Requeue, Settlement
from celeriac._core.pools.slot_table import RECORD_BYTES
from celeriac._core.system.processes import CAN_FORK
from celeriac._core.system.signals import signal_number
from celeriac_conformance.base import depends_on_timing, prompt_s
from celeriac_conformance.broker.base import LONG_LEASE_S, PROMPT_S, SHORT_LEASE_S, BrokerTestBase, ids_of
from celeriac_conformance.broker.taking import is_pushed
from celeriac_conformance.clients import ClientProcess, growing_durations, scale, wait_until

_HANDOVER_S = 8.0
"""Maximum time until a client gets a message that the system has assigned to an idle one, as with Kafka's partitions."""
_RETURN_S = 2.0
"""Maximum time between the expiry of a dead owner's lease and the redelivery of its messages."""
_BATCH = 5
_CONFIRMED_FIRST = 15
_RELAYED = 600


class BrokerCrashTests(BrokerTestBase):
    """Level 4 of the broker suite: crashes."""

    def _claimed_by(self, client: ClientProcess, *names: str, queue: str = "q") -> Sequence[Delivery]:
        self.publish(*names, queue=queue)
        return self._taken_by(client, len(names), queue)

    def _taken_by(self, client: ClientProcess, count: int, queue: str = "q") -> Sequence[Delivery]:
        got: list[Delivery] = []
        while len(got) < count:
            more = client.call("take", [queue], count - len(got), _HANDOVER_S * scale())
            assert more, f"the client got only {ids_of(got)} of {count} messages"
            got.extend(more)
        return got

    def _returned(self, count: int, bound_s: float) -> list[Delivery]:
        """Sweep and take until `count` messages have been redelivered, for at most `bound_s` seconds."""
        got: list[Delivery] = []

        def all_back() -> bool:
            self.sweep()
            got.extend(self.take())
            return len(got) >= count

        wait_until(all_back, bound_s, f"{count} messages of dead processes are redelivered")
        return got

    def test_claims_of_a_killed_process_return_after_its_lease_without_a_crash_count(self) -> None:
        self.needs(self.facts.shared, "is not shared")
        client = self.client(SHORT_LEASE_S * scale()).ready()
        held = self._claimed_by(client, "a", "b", "c")
        client.kill()
        back = self._returned(3, SHORT_LEASE_S * scale() + _RETURN_S * scale())
        assert sorted(ids_of(back)) == ["a", "b", "c"]
        attempts = {each.message.id: each.receipt.attempt for each in held}
        for delivery in back:
            assert delivery.receipt.attempt > attempts[delivery.message.id]
            assert delivery.redelivered
            assert delivery.crashes == 0, "a message that was only claimed must not count a crash"
        assert not self.broker.settle([Settlement(each.receipt, Ack()) for each in back]).stale
        self.assert_none(because="everything was acknowledged")

    def test_claims_of_a_killed_connection_return_at_once(self) -> None:
        self.needs(self.facts.shared and self.facts.lease == "connection", "does not tie leases to connections")
        client = self.client(LONG_LEASE_S).ready()
        self._claimed_by(client, "a", "b")
        client.kill()
        assert len(self._returned(2, prompt_s())) == 2

    def test_a_live_process_keeps_the_claims_that_it_renews(self) -> None:
        self.needs(self.facts.shared, "is not shared")
        for lease_s in growing_durations(SHORT_LEASE_S * scale(), "a lease is renewed"):
            queue = f"held-for-{lease_s:g}"
            client = self.client(lease_s).ready()
            began = time.monotonic()
            receipts = [each.receipt for each in self._claimed_by(client, "a", "b", queue=queue)]
            if self.outlives_its_lease(queue, lease_s, began, partial(client.call, "extend", receipts, lease_s)):
                assert not client.call("settle", [Settlement(each, Ack()) for each in receipts]).stale
                break

    def test_a_process_that_hung_past_its_lease_learns_that_it_lost_its_claims(self) -> None:
        self.needs(self.facts.shared and self.facts.lease == "timed", "has no timed leases")
        self.needs(CAN_FORK, "cannot be stopped with a signal on this system")
        client = self.client(SHORT_LEASE_S * scale()).ready()
        (held,) = self._claimed_by(client, "a")
        client.signal(signal_number("STOP"))
        try:
            (ours,) = self._returned(1, SHORT_LEASE_S * scale() + _RETURN_S * scale())
        finally:
            client.signal(signal_number("CONT"))
        assert client.call("extend", [held.receipt], 30.0) == [held.receipt]
        assert list(client.call("settle", [Settlement(held.receipt, Ack())]).stale) == [held.receipt]
        assert not self.settle(ours.receipt).stale, "the stale settlement ended the new claim"
        # The resumed process can claim and settle as usual.
        (again,) = self._claimed_by(client, "b")
        assert not client.call("settle", [Settlement(again.receipt, Ack())]).stale

    def test_the_death_of_a_registered_owner_is_detected_at_once_and_counts_only_running_messages(self) -> None:
        self.needs(self.facts.run_tracking == "slot_table" and self.facts.shared, "has no shared slot table")
        client = self.client(LONG_LEASE_S).ready()
        assert client.call("register_owner", 16 * RECORD_BYTES), "register_owner() returned no slot table"
        held = {each.message.id: each.receipt for each in self._claimed_by(client, "ran", "waited", "waited too")}
        client.call("mark", 2, held["ran"].key)
        self.sweep()
        self.assert_none(because="the lease owner is alive")
        client.kill()
        back = {each.message.id: each.crashes for each in self._returned(3, _RETURN_S * scale())}
        assert back == {"ran": 1 if self.facts.counts_crashes else 0, "waited": 0, "waited too": 0}

    def test_is_registered_is_true_before_and_after_register_owner(self) -> None:
        broker = self.broker
        assert broker.is_registered(), "is_registered() must be true before register_owner()"
        self.needs(broker.register_owner(16 * RECORD_BYTES) is not None, "has no shared slot table")
        assert broker.is_registered()

    def test_a_cleared_slot_counts_no_crash(self) -> None:
        self.needs(self.facts.run_tracking == "slot_table" and self.facts.shared, "has no shared slot table")
        client = self.client(LONG_LEASE_S).ready()
        assert client.call("register_owner", 16 * RECORD_BYTES), "register_owner() returned no slot table"
        (held,) = self._claimed_by(client, "a")
        client.call("mark", 0, held.receipt.key)
        client.call("mark", 0, 0)
        client.kill()
        (back,) = self._returned(1, _RETURN_S * scale())
        assert back.crashes == 0

    def test_each_death_of_a_running_owner_counts_one_crash(self) -> None:
        self.needs(self.facts.run_tracking == "slot_table" and self.facts.shared, "has no shared slot table")
        self.needs(self.facts.counts_crashes, "does not count crashes")
        self.publish("a")
        for crashes in range(2):
            client = self.client(LONG_LEASE_S).ready()
            assert client.call("register_owner", 16 * RECORD_BYTES), "register_owner() returned no slot table"
            (held,) = client.call("take", ["q"], 1, _RETURN_S + PROMPT_S)
            assert held.crashes == crashes
            client.call("mark", 0, held.receipt.key)
            client.kill()
            wait_until(self.sweep, _RETURN_S * scale(), "the sweep requeues the message")
        assert self.take(wait_s=prompt_s())[0].crashes == 2

    def test_the_death_of_an_owner_counts_only_messages_reported_as_running(self) -> None:
        self.needs(self.facts.run_tracking == "reported" and self.facts.shared, "does not track running messages")
        client = self.client(SHORT_LEASE_S * scale()).ready()
        held = {each.message.id: each.receipt for each in self._claimed_by(client, "ran", "over", "waited")}
        if is_pushed(self.broker):
            # Such a broker may track only tasks that are old or whose start it has recorded before.
            client.call("record_start", list(held.values()))
            client.call("settle", [Settlement(receipt, Requeue()) for receipt in held.values()])
            held = {delivery.message.id: delivery.receipt for delivery in self._taken_by(client, 3)}
            client.call("report_running", [])
        client.call("report_running", [held["ran"].key, held["over"].key])
        client.call("report_running", [held["ran"].key])
        client.kill()
        back = {each.message.id: each.crashes for each in self._returned(3, (SHORT_LEASE_S + _RETURN_S) * scale())}
        assert back == {"ran": 1 if self.facts.counts_crashes else 0, "over": 0, "waited": 0}

    def test_the_death_of_a_publisher_loses_nothing_that_was_confirmed(self) -> None:
        self.needs(self.facts.shared and self.facts.durability != "none", "is not both shared and durable")
        client = self.client().ready()
        client.ask("publish_on", "q", "m", _BATCH)
        confirmed: list[str] = []
        for _ in range(self.sized(_CONFIRMED_FIRST)):
            confirmed.extend(client.confirmed())
        client.kill()
        confirmed.extend(client.remaining_confirmed())
        there: list[str] = []

        def all_there() -> bool:
            there.extend(ids_of(self.take(limit=500)))
            return set(confirmed) <= set(there)

        wait_until(all_there, prompt_s(), "all confirmed messages are delivered")
        there.extend(ids_of(self.take(limit=500, wait_s=0.02)))
        assert len(there) == len(set(there)), "something was delivered twice"
        if self.facts.batch_is_atomic:
            batches = [name.rsplit("-", 1)[0] for name in there]
            assert {batches.count(batch) for batch in batches} == {_BATCH}, "a batch was stored partially"

    def test_a_death_during_settlements_leaves_each_one_fully_committed_or_not_at_all(self) -> None:
        self.needs(self.facts.shared and self.facts.atomic_commit, "has no atomic commits across processes")
        backend = self.open_backend()
        ids = [f"m{number:03}" for number in range(_RELAYED)]
        self.publish(*ids)
        client = self.client(SHORT_LEASE_S * scale()).ready()
        client.ask("relay_on", "q", "next")
        confirmed: list[str] = []
        while len(confirmed) < _RELAYED // 10:
            confirmed.extend(client.confirmed())
        # Kill the client during the next settlements, not right at a confirmation.
        time.sleep(0.005)
        client.kill()
        confirmed.extend(client.remaining_confirmed())
        followed = [name.removesuffix("-next") for name in self._all_of("next")]
        recorded = [one for one, found in zip(ids, backend.read(ids), strict=True) if found is not None]
        assert sorted(followed) == recorded, "records and follow-ups were not committed atomically"
        assert set(confirmed) <= set(recorded), "a confirmed record is missing"
        left = self._returned(_RELAYED - len(recorded), (SHORT_LEASE_S + _RETURN_S) * scale())
        assert sorted([*recorded, *ids_of(left)]) == ids, (
            "acks were not committed atomically with records and follow-ups"
        )

    def _all_of(self, queue: str) -> list[str]:
        """Take all messages from a queue and return their ids."""
        got: list[str] = []
        while more := self.take(queue, limit=500):
            got.extend(ids_of(more))
        return got

    @depends_on_timing
    def test_deaths_of_busy_consumers_lose_nothing(self) -> None:
        self.needs(self.facts.shared, "is not shared")
        ids = {f"m{number}" for number in range(self.sized(200, least=40))}
        clients = [self.client(SHORT_LEASE_S * scale()).ready() for _ in range(3)]
        self.publish(*sorted(ids))
        for client in clients:
            client.call("take", ["q"], 10, PROMPT_S)
        for client in clients[:2]:
            client.kill()
        clients[2].call("extend", [], SHORT_LEASE_S * scale())
        clients[2].close()
        seen: set[str] = set()

        def all_back() -> bool:
            self.sweep()
            got = self.take(limit=50)
            seen.update(ids_of(got))
            self.broker.settle([Settlement(each.receipt, Ack()) for each in got])
            return seen == ids

        wait_until(
            all_back, (SHORT_LEASE_S + _RETURN_S) * scale(), "all messages of killed and closed clients are redelivered"
        )
