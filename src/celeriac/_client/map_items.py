"""How a revocation finds the calls that have replaced a map (ADR 45).

A map stores the number of its items, whose ids are derived, and a revocation stores a mark. Each writes its own key
before it reads the other's, so at least one of them revokes the items.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from celeriac._client.protocols import AppLike
from celeriac._core.model.derived_ids import DerivedIds
from celeriac._core.model.errors import BackendError, BackendUnavailable, ImproperlyConfigured
from celeriac._core.model.ports import AtomicKvStore
from celeriac._core.runtime.batches import batched

MAP_END_HEADER = "celeriac_map_end"
"""Marks the call that collects the results of the items. It has the id of the map."""

_COUNT_KEY = "map-items:"
_REVOKED_KEY = "map-revoked:"
_REVOKED_KEEP_S = 600.0
"""Longer than a worker takes to expand a map. One that starts later is stopped like any revoked call."""
_KEYS_PER_WRITE = 500


def register_items(app: AppLike, map_id: str, count: int, keep_s: float | None) -> tuple[list[str], bool]:
    """Return the ids for a map's items (none without a state store), and whether it is revoked. Raises BackendError."""
    store = _open_store(app)
    if store is None:
        return [], False
    store.set(_COUNT_KEY + map_id, b"%d" % count, keep_s)
    is_revoked = any(store.get_many([_REVOKED_KEY + map_id]))
    return _item_ids(app, map_id, count), is_revoked


def revoke_maps(app: AppLike, task_ids: Sequence[str]) -> list[str]:
    """Tell the maps among any tasks of their revocation. Return the items that remain to be revoked. Raises BackendError."""
    store = _open_store(app)
    if store is None:
        return []
    item_ids: list[str] = []
    for batch in batched(task_ids, _KEYS_PER_WRITE):
        store.set_many([(_REVOKED_KEY + task_id, b"1") for task_id in batch], _REVOKED_KEEP_S)
        counts = store.get_many([_COUNT_KEY + task_id for task_id in batch])
        for task_id, count in zip(batch, counts, strict=True):
            if count is not None:
                item_ids += _item_ids(app, task_id, int(count))
    return item_ids


def forget_items(app: AppLike, map_id: str) -> None:
    """Delete the key of a map whose items have finished."""
    with suppress(BackendError):  # it expires
        if (store := _open_store(app)) is not None:
            store.delete_many([_COUNT_KEY + map_id])


def _item_ids(app: AppLike, map_id: str, count: int) -> list[str]:
    new_id = DerivedIds(map_id, "ITEMS", app._celeriac.state_store.id_seed)
    return [new_id() for _ in range(count)]


def _open_store(app: AppLike) -> AtomicKvStore | None:
    try:
        return app._celeriac.state_store.open("revoking the items of a map")
    except BackendUnavailable:
        raise
    except ImproperlyConfigured:
        return None
