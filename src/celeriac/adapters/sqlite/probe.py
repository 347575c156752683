"""A test of whether a SQLite store takes writes and has room."""

from __future__ import annotations

from contextlib import suppress

from celeriac._core.model.ports.adapter import NEARLY_FULL_SHARE, Shortage
from celeriac._core.model.ports.backend import PROBE_KEEP_S, PROBE_KEY
from celeriac.adapters.base.errors import StoreDenied
from celeriac.adapters.sqlite.kv import SqliteKv
from celeriac.adapters.sqlite.store import StoreHandle

_AMPLE_BYTES = 2**30


def probe_file(handle: StoreHandle) -> Shortage | None:
    """Implement `StoreAdapter.probe`."""
    from shutil import disk_usage  # imported lazily: senders do not need it

    with suppress(StoreDenied):  # an operator may have only the right to read
        SqliteKv(handle).set(PROBE_KEY, b"1", PROBE_KEEP_S)
    try:
        disk = disk_usage(handle.connection().path)
    except OSError:  # the store is in memory
        return None
    if disk.free >= min(_AMPLE_BYTES, (1 - NEARLY_FULL_SHARE) * disk.total):
        return None
    return Shortage(f"has {disk.free / 2**20:,.0f} MB left on its disk")
