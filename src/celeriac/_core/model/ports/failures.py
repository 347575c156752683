"""The port of a broker that keeps failed tasks, and indexes them together with its dead letters."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

from celeriac._core.model.message import DeadLetter, Message, Settlement
from celeriac._core.model.stores.failures import FailureGroup, FailureLimits, FailurePage, FailureTotals


class FailureStore(ABC):
    """The part `Broker.failures`: failures and dead letters. No method takes longer because more are kept.

    `groups` and `page` leave out parked messages. Within them, `DeadLetter.buried_at` is unique and grows with each
    burial, so a task that is revived and fails again comes after every time seen before. `BrokerAdmin.revive` and
    `BrokerAdmin.drop` remove letters of every kind.
    """

    is_in_broker: ClassVar[bool] = True
    """False for failures in the state store. Dead letters and parked messages are then only in `BrokerAdmin.dead`."""

    def keep(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        """Store the failures that cannot be committed with their acknowledgements. It may be repeated.

        `Broker.settle` does this too. A caller that writes results does it first, so that whoever sees a FAILURE finds the
        task kept.

        Returns:
            The settlements, with the verdicts that remain to be applied.

        Raises:
            BrokerUnavailable: The store cannot be reached.
        """
        return settlements

    @abstractmethod
    def groups(self) -> Sequence[FailureGroup]:
        """List the groups, the largest first."""

    @abstractmethod
    def page(
        self,
        group: str | None = None,
        *,
        limit: int,
        since_at: float | None = None,
        until_at: float | None = None,
        cursor: int | None = None,
        oldest_first: bool = False,
    ) -> FailurePage:
        """List failures and dead letters by time, newest first.

        Args:
            group: The id of a group, or None for all groups.
            limit: The most letters. A page never has more than `PAGE_MAX`.
            since_at: The earliest time of burial, inclusive.
            until_at: The latest time of burial, inclusive.
            cursor: The cursor of the previous page. It stays valid when letters are removed.
            oldest_first: Whether to reverse the order.
        """

    @abstractmethod
    def find(self, ids: Sequence[str]) -> Sequence[DeadLetter]:
        """Return the failures, dead letters and parked messages with these task ids, newest first.

        An id has several if several messages were sent with it.
        """

    @abstractmethod
    def cancelled(self, messages: Sequence[Message]) -> frozenset[str]:
        """Return the task ids of those of these letters' messages that would be delivered as cancelled if revived.

        That includes a message whose workflow, or another call in whose name it runs, is revoked. A message that is no
        letter, such as a waiting one, is judged in the same way.
        """

    @abstractmethod
    def totals(self) -> FailureTotals:
        """Return the number and size of the failures, and how many were dropped."""

    @abstractmethod
    def trim(self, limits: FailureLimits) -> tuple[int, int]:
        """Delete a batch of the failures that are outside the limits.

        Those that have expired go first. If there is still no room, the oldest of the largest group are dropped, so
        that a flood of one error does not displace a rare one.

        Returns:
            The number that had expired, and the number dropped for lack of room. Both are 0 once none is outside.
        """
