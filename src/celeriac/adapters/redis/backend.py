"""The Redis result backend, compatible with Celery's key layout.

It handles ``redis://``, ``rediss://``, ``redis+socket://``, ``sentinel://`` and related URLs. Backends with the same
settings share their connections within a process.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from celeriac._core.model.message import Record
from celeriac._core.model.ports import ResultWaits, ResultWatch, StateBackend
from celeriac._core.model.ports.adapter import Shortage
from celeriac._core.model.ports.transfer import BackendTransfer
from celeriac._core.model.runs.context import get_current_run
from celeriac._core.model.states import READY_STATES, REVOKED, SUCCESS
from celeriac._core.model.stores.essential import is_essential
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.runtime.batches import batched
from celeriac._core.wire.records import SAVED_GROUP
from celeriac.adapters.base.listener import MailboxWatch
from celeriac.adapters.redis.chords import RedisChordStore
from celeriac.adapters.redis.diagnostics import fetch_notices
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.adapters.redis.kv import RedisKv
from celeriac.adapters.redis.loss import RedisLossCheck
from celeriac.adapters.redis.probe import RedisProbe
from celeriac.adapters.redis.result_connections import BackendConnection
from celeriac.adapters.redis.results import KEYS_PER_COMMAND, RecordLayout, run_repeatable
from celeriac.adapters.redis.sorted_keys import RedisSortedKeys
from celeriac.adapters.registry import broker_factory


class RedisBackend(StateBackend):
    """A result backend on one Redis server.

    Args:
        url: The backend URL.
        options: Celery's transport options, plus ``connect_timeout_s``, ``timeout_s`` and ``publish_replicas``.
    """

    handles_tls_options = True
    chords: RedisChordStore
    kv: RedisKv
    sorted: RedisSortedKeys
    waits: RedisResultWaits

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        layout = RecordLayout.of(url, options)
        connection = BackendConnection(layout)
        self._layout = layout
        self._connection = connection

        self._probe = RedisProbe(RedisKeys(layout.prefix))
        self._loss_check = RedisLossCheck(layout.address, lambda: connection.shared)
        self.chords = RedisChordStore(connection, layout)
        self.kv = RedisKv(connection, layout.prefix)
        self.sorted = RedisSortedKeys(connection, layout.prefix)
        self.waits = RedisResultWaits(connection, layout)
        # Under keys of their own, because this database may be the broker of another app.
        self.make_broker = broker_factory("redis", url, {**options, "own_prefix": f"{layout.prefix}celeriac:failures:"})

        self.facts = BackendFacts(
            name="redis",
            shared=True,
            durability="process",
            expires=True,
            pushes=True,
            is_default_state=True,
            is_movable=True,
            store_id=layout.address.store_id,
        )

    def open(self) -> None:
        """Connect. Idempotent."""
        self._connection.open()

    def close(self) -> None:
        """Close the connections and make waiters raise `BackendUnavailable`. Idempotent."""
        self._connection.close()

    def probe(self) -> Shortage | None:
        """Test that the server takes writes, and return its lack of memory."""
        return self._probe.run(self._connection.shared)

    def loss_check(self) -> RedisLossCheck:
        """See `StoreAdapter.loss_check`."""
        return self._loss_check

    def notices(self) -> Sequence[str]:
        """Return warnings about the ways in which the server can lose results."""
        return fetch_notices(self._connection.shared, has_tasks=False)

    def transfer(self) -> BackendTransfer:
        """Return the access to all of its contents."""
        from celeriac.adapters.redis.transfer import RedisBackendTransfer  # imported lazily: senders do not need it

        return RedisBackendTransfer(self._connection.shared, self._layout, self, self.chords)

    def write(self, records: Sequence[Record]) -> None:
        """Store records and notify waiters. The last record of an id wins, but a SUCCESS is never replaced."""
        shared = self._connection.shared
        for some in batched(records, KEYS_PER_COMMAND):
            keys: list[bytes] = []
            args: list[bytes | int] = []
            for record in some:
                key, value, expires_ms = self._layout.args(record)
                keys.append(key)
                args += (value, expires_ms)

            # Deleting tasks must work on a full server. So must a task's progress, whose place its outcome takes.
            is_of_running_task = get_current_run() is not None or is_essential()  # the node writes STARTED
            is_progress_of_task = is_of_running_task and all(map(_is_progress, some))
            if is_progress_of_task or all(record.state == REVOKED for record in some):
                # A server at ``maxmemory`` lets a script write if its first write is a deletion. Given a prefix as a
                # further argument, the script therefore begins by deleting the key PREFIX + "nothing". Because of the
                # NUL byte, that is not the key of any record.
                args.append(keys[0] + b"\0")

            # A report of progress may be lost in a failover, so it does not wait for the replicas.
            is_progress = shared.address.replicas and all(map(_is_progress, some))
            evaluate = shared.eval if is_progress else shared.eval_write
            # The script cannot read the state of a compressed value, so it does not know whether that is a SUCCESS. It
            # leaves such keys unchanged and returns their indexes. Their old values are then decoded in this process.
            unsure = evaluate(self._layout.script("write_records"), keys, args)
            for index in unsure or ():
                self._layout.store_unless(shared, some[index], (SUCCESS,))

    def write_unless_ready(self, record: Record) -> None:
        """Store a record atomically, unless the task has a final state."""
        self._layout.store_unless(self._connection.shared, record, READY_STATES)

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the records of `ids` in order, with None for unknown or expired ones."""
        return self._layout.read(self._connection.shared, ids)

    def forget(self, ids: Sequence[str]) -> None:
        """Delete records; unknown ids are ignored."""
        shared = self._connection.shared
        if ids:
            commands = [(b"UNLINK", *map(self._layout.key, some)) for some in batched(ids, KEYS_PER_COMMAND)]
            run_repeatable(shared, commands, is_write=True)


def _is_progress(record: Record) -> bool:
    """Return whether a record only shows how far a task has got, so that a later one replaces it."""
    return record.state not in READY_STATES and not record.id.startswith(SAVED_GROUP)


class RedisResultWaits(ResultWaits):
    """Waits for records through the `ResultMailbox`, which subscribes to their channels for all waiting threads."""

    def __init__(self, connection: BackendConnection, layout: RecordLayout) -> None:
        self._connection = connection
        self._layout = layout

    @property
    def address(self) -> str:
        """The reply address. Always empty, because any client can read a record."""
        return ""

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Return the records of `ids` as soon as there is one, or none after about `wait_s`."""
        if wait_s > 0:
            return self._connection.mailbox.wait(ids, wait_s, final)
        found = [record for record in self._layout.read(self._connection.shared, ids) if record is not None]
        return [record for record in found if record.state in READY_STATES] if final else found

    def watch(self) -> ResultWatch:
        """Create a long-lived wait for many records."""
        return MailboxWatch(self._connection.mailbox)
