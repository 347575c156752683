"""Base class and helpers for bus tests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar, cast

from celeriac._core.model.ports import Bus, Subscription
from celeriac_conformance.base import LONG_WAIT_S, StoreTestBase, prompt_s
from celeriac_conformance.clients import BackgroundCall, scale, wait_until

TopicMessage = tuple[str, bytes]
"""A received message as (topic, data)."""


class BusTestBase(StoreTestBase):
    """Test base class that opens a bus on a fresh store."""

    shared: ClassVar[bool] = False
    """True if other processes reach the same bus."""

    def setup_method(self) -> None:
        """Open a bus on a fresh store."""
        super().setup_method()
        self.broker = self.open_adapter(self.adapter, self.url)
        self.bus = cast("Bus", self.broker.bus)

    def open_bus(self, url: str | None = None) -> Bus:
        """Return the bus of another open broker, which is closed after the test."""
        return cast("Bus", self.open_adapter(self.adapter, url or self.url).bus)

    def subscribe(self, *topics: str, bus: Bus | None = None) -> Subscription:
        """Return a subscription that is closed after the test."""
        subscription = (bus or self.bus).subscribe(topics)
        self._stack.callback(subscription.close)
        return subscription

    def receive_exactly(self, subscriber: Subscription, count: int) -> list[TopicMessage]:
        """Receive `count` messages. Raises AssertionError if fewer or more arrive."""
        got: list[TopicMessage] = []

        def enough() -> bool:
            got.extend(subscriber.receive(0.05))
            return len(got) >= count

        wait_until(enough, prompt_s(), lambda: f"{count} messages are received; got {len(got)}")
        assert len(got) == count, f"expected {count} messages, received {got}"
        return got

    def assert_silent(self, subscriber: Subscription, because: str) -> None:
        """Assert that the subscription receives nothing."""
        got = list(subscriber.receive(0.05))
        assert not got, f"{because}, but {got} was received"

    def blocked_receive(self, subscriber: Subscription) -> BackgroundCall[Sequence[TopicMessage]]:
        """Start a receive on another thread, with a timeout so long that only a message ends it during the test."""
        call: BackgroundCall[Sequence[TopicMessage]] = BackgroundCall(lambda: subscriber.receive(LONG_WAIT_S * scale()))
        call.allow_to_block()
        return call
