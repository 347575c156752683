"""The ways in which a store is known to lose work that it has accepted."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Literal

ACCEPT_OPTION = "accept_loss"
"""The transport option with which an app uses such a store all the same."""

Contents = Literal["tasks", "state", "results"]
"""The most that an app keeps in a store: the broker has its tasks, and a state store that no feature uses only results."""


class LossCheck(ABC):
    """`StoreAdapter.loss_check`: finds the settings with which a server loses work. Thread-safe.

    Each risk is a sentence that names the setting and the fix. What a server does not reveal is no risk.

    Attributes:
        server_id: Equal for all stores on one server.
        is_accepted: Whether this store has the transport option ``accept_loss``.
    """

    server_id: str
    is_accepted: bool

    @abstractmethod
    def of_app(self, contents: Contents) -> Sequence[str]:
        """Return the risks that follow from the app's own settings. Does not connect."""

    @abstractmethod
    def of_server(self, contents: Contents, *, has_durable_tasks: bool) -> Sequence[str]:
        """Return the risks that follow from the settings of the open store's server.

        Raises:
            CeleriacError: The server cannot be asked.
        """

    @abstractmethod
    def pin(self, keys: Sequence[str]) -> None:
        """Note that the open store has had these keys, in a place from which a full server evicts nothing.

        The note need not outlast a restart of the server. Raises as `of_server`.
        """

    @abstractmethod
    def are_pinned(self, keys: Sequence[str]) -> bool:
        """Return whether `pin` has noted all of these keys. Raises as `of_server`."""
