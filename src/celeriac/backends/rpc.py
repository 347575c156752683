"""Results as replies over RabbitMQ, to the process that sent the task: ``rpc://``."""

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
    """Backend, Waiter and Reachable. A result comes to the process that sent the task, and is nowhere else.

    Options: ``broker``, a mapping with ``url`` and ``options`` of the broker, for which ``rpc://`` stands;
    ``result_expires_s``, ``result_persistent``; for an address of its own those of the broker's transport.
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
        """What this backend can do."""
        return self._facts

    @property
    def address(self) -> str:
        """The name of this process's queue, whoever asks in it; another one in a forked child."""
        return self._store.address

    def reach(self) -> None:
        """Have that queue, before a message names it. Cheap when it is there."""
        self._store.reach()

    def open(self) -> None:
        """Be ready: connections are made when something is sent or waited for. Idempotent."""
        if not self._is_open:
            self._store.open(id(self))
            self._is_open = True

    def close(self) -> None:
        """Close connections and delete the queue, if no other object uses it; who waits gets BackendUnavailable.
        Idempotent."""
        if self._is_open:
            self._is_open = False
            self._store.close(id(self))

    def _check_open(self) -> None:
        if not self._is_open:
            raise BackendUnavailable("the rpc backend is closed; call open() first")

    def write(self, records: Sequence[Record]) -> None:
        """Send each record to the process that its `reply_to` names; without one, or if that is gone, it is nowhere."""
        self._check_open()
        self._store.write(records)

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """What has come to this process for `ids`, in that order."""
        self._check_open()
        return self._store.read(ids)

    def forget(self, ids: Sequence[str]) -> None:
        """Forget what has come for `ids`."""
        self._check_open()
        self._store.forget(ids)

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Block until one of `ids` has a record (with `final`: its last one); empty after about `wait_s`."""
        self._check_open()
        return self._store.wait(ids, wait_s, final)

    def watch(self) -> Watch:
        """A standing wait for many records."""
        self._check_open()
        return MailboxWatch(self._store.mailbox)
