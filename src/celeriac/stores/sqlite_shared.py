"""The registry of SQLite stores, one per file and process, and its fork hooks."""

from __future__ import annotations

import os
import threading
import weakref
from contextlib import suppress

from celeriac.model.ids import random_id
from celeriac.stores.faults import STORE_ERRORS
from celeriac.stores.sqlite import SqliteStore
from celeriac.stores.sqlite_link import SqliteConnection

_stores: weakref.WeakValueDictionary[str, SqliteStore] = weakref.WeakValueDictionary()
_lock = threading.Lock()
# Connections that are closed and locked for the fork in progress.
_closed_for_fork: list[SqliteConnection] = []


def get_sqlite_store(path: str, timeout_s: float, *, durable: bool) -> SqliteStore:
    """Return this process's store for `path`, creating it if needed. The strictest options of all callers apply."""
    with _lock:
        store = _stores.get(path)
        if store is None:
            store = _stores[path] = SqliteStore(path, timeout_s, durable)
            # A store that was never closed must not leave its connections to the garbage collector.
            weakref.finalize(store, _close_connections, (store.main, store.renewal))
        store.tighten_options(timeout_s, durable)
        return store


def _close_connections(connections: tuple[SqliteConnection, ...]) -> None:
    for connection in connections:
        with suppress(*STORE_ERRORS):
            connection.close()


def _before_fork() -> None:
    for store in list(_stores.values()):
        _closed_for_fork.extend(connection for connection in (store.main, store.renewal) if connection.before_fork())


def _after_in_parent() -> None:
    while _closed_for_fork:
        _closed_for_fork.pop().after_fork_in_parent()


def _after_in_child() -> None:
    global _lock
    _lock = threading.Lock()
    _closed_for_fork.clear()
    for store in list(_stores.values()):
        store.after_fork_in_child(random_id())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_in_parent, after_in_child=_after_in_child)
