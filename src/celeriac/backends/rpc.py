"""The ``rpc://`` result backend, which sends each result over RabbitMQ to the process that sent the task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from celeriac.model.errors import BackendUnavailable
from celeriac.model.facts import BackendFacts
from celeriac.model.message import Record
from celeriac.model.watch import Watch
from celeriac.stores.mailbox_watch import MailboxWatch
from celeriac.stores.rpc_backend import ReplyLayout, reply_store


class RpcBackend:
    """A backend whose results are available only in the process that sent the task.

    Implements Backend, Waiter and Reachable.

    Args:
        url: ``rpc://`` to use the broker's server, or a URL with its own host.
        options: ``broker`` (a mapping with the broker's ``url`` and ``options``), ``result_expires_s``,
            ``result_persistent`` and ``reply_queue_type``. A URL with its own host also takes the broker's transport
            options.

    Raises:
        StoreMisconfigured: The URL or an option is invalid, or the broker is not RabbitMQ.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        layout = ReplyLayout.of(url, options)
        self._store = reply_store(layout)
        self._is_open = False
        self._facts = BackendFacts(
            name="rpc",
            shared=True,
            durability="none",
            expires=False,
            pushes=True,
            store_id=f"rpc+{layout.address.store_id}",
            addressed=True,
        )

    @property
    def facts(self) -> BackendFacts:
        """The capabilities and guarantees of this backend."""
        return self._facts

    @property
    def address(self) -> str:
        """The name of the process's result queue, shared by its threads. A forked child gets a new one."""
        return self._store.address

    def reach(self) -> None:
        """Make sure that the result queue exists before a message names it. Cheap if it does."""
        self._store.reach()

    def open(self) -> None:
        """Open the backend. Connections are made on the first send or wait. Idempotent."""
        if not self._is_open:
            self._store.open(id(self))
            self._is_open = True

    def close(self) -> None:
        """Close the connections and delete the queue, unless another object uses them. Idempotent.

        Waiting callers get BackendUnavailable.
        """
        if self._is_open:
            self._is_open = False
            self._store.close(id(self))

    def _check_open(self) -> None:
        if not self._is_open:
            raise BackendUnavailable("the rpc backend is closed; call open() first")

    def write(self, records: Sequence[Record]) -> None:
        """Send each record to its `reply_to` queue. A record without one, or whose queue is gone, is discarded."""
        self._check_open()
        self._store.write(records)

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the record that this process has received for each of `ids`, or None."""
        self._check_open()
        return self._store.read(ids)

    def forget(self, ids: Sequence[str]) -> None:
        """Discard the received records of `ids`."""
        self._check_open()
        self._store.forget(ids)

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Block until one of `ids` has a record (with `final`, in a ready state). Return none after about `wait_s`
        seconds.
        """
        self._check_open()
        return self._store.wait(ids, wait_s, final)

    def watch(self) -> Watch:
        """Return a watch, which waits for many records over repeated calls."""
        self._check_open()
        return MailboxWatch(self._store.mailbox)
