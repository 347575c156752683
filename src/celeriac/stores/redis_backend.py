"""The components of the Redis result backend, shared by all users of the same settings in a process."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Sequence
from contextlib import suppress

from celeriac.model.message import Record
from celeriac.model.states import READY_STATES
from celeriac.stores.faults import STORE_ERRORS
from celeriac.stores.mailbox import ResultMailbox
from celeriac.stores.redis_chord import RedisChordStore
from celeriac.stores.redis_ear import RedisResultListener
from celeriac.stores.redis_kv import RedisKv
from celeriac.stores.redis_line import SharedRedisConnection
from celeriac.stores.redis_results import RecordLayout, RedisResults


class RedisResultStore:
    """The records, key-value store, chord store and mailbox of one backend. Obtain it from `result_store`."""

    def __init__(self, layout: RecordLayout) -> None:
        self.layout = layout
        self.shared = SharedRedisConnection(layout.address, "celeriac-backend")
        self.results = RedisResults(self.shared, layout)
        self.kv = RedisKv(self.shared, layout.prefix)
        self.mailbox = ResultMailbox(lambda wanted, on_record: RedisResultListener(layout, wanted, on_record))
        self.joins = RedisChordStore(self.shared, layout, layout.ordered_chords)
        self._users: set[int] = set()

    def open(self, user: int) -> None:
        """Connect and register `user`. Raises `StoreUnavailable` or `StoreMisconfigured`."""
        self.shared.open()
        self.mailbox.open()
        self._users.add(user)

    def close(self, user: int) -> None:
        """Unregister `user`, and close the connections if it was the last one."""
        self._users.discard(user)
        if not self._users:
            self.mailbox.close()
            self.shared.close()

    def wait(self, ids: Sequence[str], wait_s: float, final: bool) -> list[Record]:
        """Return the records of `ids` as soon as there is one, or none after about `wait_s`.

        With `final`, only records in a ready state count.
        """
        if wait_s > 0:
            return self.mailbox.wait(ids, wait_s, final)
        found = [record for record in self.results.read(ids) if record is not None]
        return [record for record in found if record.state in READY_STATES] if final else found


_stores: weakref.WeakValueDictionary[RecordLayout, RedisResultStore] = weakref.WeakValueDictionary()
_lock = threading.Lock()


def result_store(layout: RecordLayout) -> RedisResultStore:
    """Return this process's store for a layout, creating it if necessary."""
    with _lock:
        store = _stores.get(layout)
        if store is None:
            store = _stores[layout] = RedisResultStore(layout)
            # Close the connections explicitly if the store is garbage collected without having been closed.
            weakref.finalize(store, _close_connections, store.shared, store.mailbox)
        return store


def _close_connections(shared: SharedRedisConnection, mailbox: ResultMailbox[RedisResultListener]) -> None:
    with suppress(*STORE_ERRORS):
        mailbox.close()
        shared.close()
