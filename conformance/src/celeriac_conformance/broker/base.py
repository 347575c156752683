"""Base class and helpers for broker tests."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Literal, cast

import pytest

from celeriac._core.model.message import Ack, Delivery, Message, Receipt, Record, Settlement, SettleResult, Verdict
from celeriac._core.model.ports import Backend, Broker, BrokerAdmin
from celeriac._core.model.stores.facts import BrokerFacts
from celeriac_conformance.base import LONG_LEASE_S, LONG_WAIT_S, NEVER_S, PROMPT_S, StoreTestBase, prompt_s
from celeriac_conformance.broker.taking import is_pushed, take_as_worker
from celeriac_conformance.clients import BackgroundCall, scale, sleep_for, wait_until

__all__ = ["LONG_LEASE_S", "LONG_WAIT_S", "NEVER_S", "PROMPT_S", "SHORT_LEASE_S", "BrokerTestBase", "ids_of", "record"]

SHORT_LEASE_S = 0.8
_SHOWN = 20


class BrokerTestBase(StoreTestBase):
    """Test base class that opens a broker on a fresh store."""

    backend_adapter: ClassVar[type[Any] | None] = None
    """The backend class that shares the broker's store, if any."""
    larger_goes_first: ClassVar[bool] = True
    """Whether a larger numeric priority is delivered first."""
    unset_priority: ClassVar[Literal["normal", "first", "last"]] = "normal"
    """Rank of a message without a priority: equal to ``normal``, equal to ``high`` ("first"), or below all ("last")."""
    marks_unseen_redelivered: ClassVar[bool] = False
    """Whether prefetching or counting can mark a message as redelivered before `take` has returned it."""
    prefers_crashed: ClassVar[bool] = False
    """Whether a worker gets the messages that have a crash count ahead of others that it holds."""

    def setup_method(self) -> None:
        """Open a broker on a fresh store."""
        super().setup_method()
        self.broker = self.open_broker()

    # ---------------------------------------------------------------- construction

    def make(self, url: str, lease_s: float = LONG_LEASE_S) -> Broker:
        """Return a broker that is not open yet."""
        return cast("Broker", self.adapter(url, self.options_with(lease_s, url)))

    def open_broker(self, lease_s: float = LONG_LEASE_S, url: str | None = None) -> Broker:
        """Return an open broker that is closed after the test."""
        return cast("Broker", self.open_adapter(self.adapter, url or self.url, lease_s))

    def reopen(self, lease_s: float = LONG_LEASE_S) -> None:
        """Close the broker under test and replace it with a new instance on the same store."""
        self.broker.close()
        self.broker = self.open_broker(lease_s)

    def open_backend(self) -> Backend:
        """Return an open backend on the same store. Skips the test if the suite has no `backend_adapter`."""
        if self.backend_adapter is None:
            pytest.skip("the suite sets no backend_adapter that shares the store")
        return cast("Backend", self.open_adapter(self.backend_adapter, self.url))

    # ---------------------------------------------------------------- properties

    @property
    def facts(self) -> BrokerFacts:
        """The facts of the broker under test."""
        return self.broker.facts

    @property
    def admin(self) -> BrokerAdmin:
        """The broker's `admin`. Skips the test if it has none."""
        if self.broker.admin is None:
            pytest.skip(f"{self.facts.name} has no admin")
        return self.broker.admin

    # ---------------------------------------------------------------- operations

    def message(self, id: str, queue: str = "q", **fields: Any) -> Message:  # noqa: A002 - matches the field name
        """Build a message with the given id."""
        return Message(id, fields.pop("task", "t"), queue, fields.pop("headers", b"{}"), b"[]", **fields)

    def publish(self, *ids: str, queue: str = "q", **fields: Any) -> None:
        """Publish one message for each id, in one batch."""
        self.broker.publish([self.message(id, queue, **fields) for id in ids])  # noqa: A001 - see above

    def take(self, queue: str = "q", limit: int = 100, wait_s: float = 0.0) -> Sequence[Delivery]:
        """Take from one queue as a worker does, and return the first deliveries that arrive."""
        return take_as_worker(self.broker, [queue], limit, wait_s)

    def take_all(self, count: int, queue: str = "q", limit: int = 100) -> list[Delivery]:
        """Take `count` deliveries. Raises AssertionError if they do not arrive promptly."""
        got: list[Delivery] = []
        deadline = time.monotonic() + prompt_s()
        while len(got) < count:
            left_s = deadline - time.monotonic()
            assert left_s > 0, f"only {len(got)} of {count} messages of {queue!r} arrived: {ids_of(got)[:_SHOWN]}"
            got += self.take(queue, min(limit, count - len(got)), left_s)
        return got

    def take_one(self, queue: str = "q") -> Delivery:
        """Take one delivery. Raises AssertionError if none arrives promptly."""
        return self.take_all(1, queue)[0]

    def stop_consuming(self, queue: str = "q") -> None:
        """Leave further messages with the server, for a test of how it counts or orders them."""
        self.broker.stop_consuming([queue])

    def wait_for_returns(self, ready_count: int, queue: str = "q") -> None:
        """After `stop_consuming`, wait until a server that pushes has `ready_count` messages again."""
        if is_pushed(self.broker):
            wait_for_ready_count(self.admin, queue, ready_count)

    def settle(self, receipt: Receipt | None, verdict: Verdict | None = None, **carried: Any) -> SettleResult:
        """Settle one delivery, by default with an ack."""
        return self.broker.settle([Settlement(receipt, verdict or Ack(), **carried)])

    def assert_none(self, queue: str = "q", because: str = "nothing should be deliverable") -> None:
        """Assert that the queue delivers nothing now."""
        got = take_as_worker(self.broker, [queue], 100, 0.02)
        assert not got, f"{because}, but {ids_of(got)} was delivered"

    def outlives_its_lease(
        self, queue: str, lease_s: float, since: float, renew: Callable[[], Sequence[Receipt]]
    ) -> bool:
        """Assert that renewed claims are not redelivered during two lease periods.

        Args:
            queue: The queue of the claimed messages.
            lease_s: The lease duration in seconds.
            since: When the messages were claimed, on the monotonic clock.
            renew: Renews the lease and returns the lost receipts.

        Returns:
            False if a renewal came too late for the check to be conclusive.
        """
        renewed_at = since
        ends_at = since + 2 * lease_s
        while renewed_at < ends_at:
            began = time.monotonic()
            lost = renew()
            self.sweep()
            got = take_as_worker(self.broker, [queue], 100, 0.02)
            if time.monotonic() - renewed_at >= lease_s:
                return False
            assert not lost, f"{lost} was lost although the lease was being renewed"
            assert not got, f"{ids_of(got)} was redelivered although the lease was being renewed"
            renewed_at = began
            sleep_for(lease_s / 8)
        return True

    def order(self, count: int, queue: str = "q") -> list[str]:
        """Take and acknowledge `count` messages one at a time, and return their ids in delivery order."""
        ids: list[str] = []
        for _ in range(count):
            delivery = self.take_all(1, queue, limit=1)[0]
            self.settle(delivery.receipt)
            ids.append(delivery.message.id)
        return ids

    def sweep(self) -> int:
        """Requeue the messages of dead lease owners, unless the broker does this in `take`."""
        return self.broker.sweep()

    def waiting_worker(self, broker: Broker, queue: str = "q") -> BackgroundCall[Sequence[Delivery]]:
        """Let a worker wait for one message on another thread. Nothing else may take from `broker` meanwhile."""
        call = BackgroundCall(lambda: take_as_worker(broker, [queue], 1, LONG_WAIT_S * scale()))
        call.allow_to_block()
        return call

    def blocked_take(self, queue: str = "q") -> BackgroundCall[Sequence[Delivery]]:
        """Start a take of one message on another thread, with a timeout so long that only a wakeup ends it."""
        call: BackgroundCall[Sequence[Delivery]] = BackgroundCall(
            lambda: self.broker.take([queue], 1, LONG_WAIT_S * scale())
        )
        # There is no signal that a thread has blocked. This pause usually suffices, and the test is valid if not.
        call.allow_to_block()
        return call

    def assert_woken(self, call: BackgroundCall[Sequence[Delivery]], *ids: str) -> None:
        """Assert that the blocked take returns promptly with the messages of `ids`."""
        got = call.result(prompt_s())
        assert ids_of(got) == list(ids), f"the blocked take returned {ids_of(got)}, not {list(ids)}"


def wait_for_ready_count(admin: BrokerAdmin, queue: str, count: int) -> None:
    """Wait until a queue has exactly `count` ready messages. Raises AssertionError if that is not prompt."""
    wait_until(
        lambda: sum(depth.ready for depth in admin.depth([queue])) == count,
        prompt_s(),
        lambda: f"{count} messages are ready: {admin.depth([queue])}",
    )


def ids_of(deliveries: Sequence[Delivery]) -> list[str]:
    """Return the task ids of the deliveries, in order."""
    return [delivery.message.id for delivery in deliveries]


def record(id: str, state: str = "SUCCESS", **fields: Any) -> Record:  # noqa: A002 - matches the field name
    """Build a result record with the given id."""
    return Record(id, state, fields.pop("payload", b'{"result":1}'), **fields)
