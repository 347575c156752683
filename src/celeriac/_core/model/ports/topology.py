"""The port for queue declarations, exchanges and bindings."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

from celeriac._core.model.stores.entities import Exchange, Queue


class Topology(ABC):
    """The part `Broker.topology`: declares queues, and binds them to exchanges."""

    lists_bindings: ClassVar[bool] = False
    """Whether `list_bindings` can ask the server."""

    @abstractmethod
    def check_queue(self, queue: str) -> None:
        """Check that a name can be used for a queue. Call this after `open`.

        Raises:
            BrokerRejected: Messages cannot be taken from a queue with this name.
            BrokerUnavailable: The name cannot be checked now.
        """

    @abstractmethod
    def queue_declaration(self, queue: str) -> Queue:
        """Return the declaration of the queue with this name."""

    @abstractmethod
    def bind_queue(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """Bind a queue to an exchange, creating both if necessary. Call this after `open`.

        Args:
            queue: The name of the queue.
            exchange: The exchange to bind it to.
            routing_key: Messages that the exchange receives with this key are also routed to the queue.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            BrokerRejected: The broker refuses the binding.
            BrokerMisconfigured: The broker cannot work as configured.
        """

    def list_bindings(self) -> Sequence[tuple[str, str, str]]:
        """Return (queue, exchange, routing key) for each binding of a task queue, sorted. Empty without `lists_bindings`.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """
        return ()
