"""The *start check*: the first node opens its stores early, so that the command line can explain a mistake in a setting.

Only the node may import a driver and connect, but the ``worker`` command knows what to ask and how to word the answer.
The command therefore supplies both halves as a `StartCheck`. The node runs one before it is built, and sends the outcome
to the supervisor, which runs the other. In a worker without a supervisor, the main process runs both.

A node that replaces another makes the check only if no outcome has arrived. No task has been claimed by then, so
``--purge`` deletes nothing that the worker has sent.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any

from msgspec import Struct

from celeriac._core.model.ports import Backend, Broker
from celeriac._core.model.stores.facts import Durability
from celeriac.worker.config import WorkerApp


class NodeStores:
    """A node's broker and result backend, each made at its first use. The node keeps those that the check has opened."""

    def __init__(self, app: WorkerApp) -> None:
        self._app = app

    @cached_property
    def broker(self) -> Broker:
        """The broker."""
        return self._app._celeriac.make_broker()

    @cached_property
    def backend(self) -> Backend | None:
        """The result backend, or None if results are disabled."""
        return self._app._celeriac.make_backend()

    def close(self) -> None:
        """Close the stores that have been made."""
        for name in ("broker", "backend"):
            if (store := vars(self).pop(name, None)) is not None:
                store.close()


class CheckResult(Struct, frozen=True, tag=True):
    """The broker's properties, the number of purged messages, and whether periodic tasks have no scheduler."""

    durability: Durability
    is_shared: bool
    """Whether other processes can reach the broker's queues."""
    purged: int | None = None
    lacks_scheduler: bool = False


class CheckFailure(Struct, frozen=True, tag=True):
    """Why the worker does not start, and its exit code. `details` is a traceback, or empty."""

    message: str
    hint: str
    exit_code: int
    details: str = ""


CheckOutcome = CheckResult | CheckFailure
CheckFunction = Callable[[Any, NodeStores], CheckOutcome]


class StartCheck(Struct, frozen=True):
    """The two halves of a start check."""

    run: CheckFunction
    """Checks the stores, given the app, and leaves them open. It is pickled for a node that is not forked."""
    report: Callable[[CheckOutcome], str]
    """Shows a failure, or returns the banner. It is called once."""
