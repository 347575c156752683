"""The broadcast port, which carries remote control commands and events."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Protocol

from celeriac._core.model.times.server_clock import ServerClock


class Bus(ABC):
    """The part `Broker.bus`: a broadcast channel.

    Each subscriber of a topic receives every message that is published while it is subscribed.

    A topic is a string of the form ``exchange`` or ``exchange/key``. A topic of an exchange named
    ``reply.<name>.pidbox`` has one subscriber, which subscribes to no other topic.
    """

    clock: ServerClock | None = None
    """The clock by which remote commands expire. Without it, the clocks of the sender and the worker are compared."""

    @abstractmethod
    def publish_topic(self, topic: str, data: bytes) -> int | None:
        """Send `data` to all current subscribers of `topic`.

        Returns:
            The number of subscribers, or None if the broker cannot count them.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """

    @abstractmethod
    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Start collecting the messages that are published to `topics`.

        Args:
            topics: The topics. One that ends in ``*`` matches every topic with that prefix.

        Returns:
            A subscription that receives each message once, even if several topics match it.
        """


class Subscription(Protocol):
    """An open subscription to topics of a `Bus`."""

    def receive(self, wait_s: float) -> Sequence[tuple[str, bytes]]:
        """Wait up to `wait_s` seconds for messages.

        Returns:
            (topic, data) pairs in publishing order, or an empty sequence after about `wait_s`.
        """
        ...

    def close(self) -> None:
        """Unsubscribe. Idempotent."""
        ...
