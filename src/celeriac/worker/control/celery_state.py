"""The file in which a Celery worker with ``--statedb`` has saved its revoked ids.

It is a `shelve` database. Its entry ``zrevoked`` is a pickle of bytes, which are a compressed pickle of a ``LimitedSet``.
"""

from __future__ import annotations

import hashlib
import io
import pickle
import uuid
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.runtime.shelves import read_files, read_pickle


def _items_of_limited_set(_maxlen: int, _expires: float, items: Iterable[object], _minlen: int = 0) -> list[object]:
    return list(items)


_GLOBALS: Mapping[str, object] = {
    "celery.utils.collections.LimitedSet": _items_of_limited_set,
    "uuid.UUID": uuid.UUID,
    "_codecs.encode": str.encode,  # bytes in protocol 2
}
"""All names that Celery writes there, with what is called in their place."""


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        path = f"{module}.{name}"
        if path not in _GLOBALS:
            raise pickle.UnpicklingError(f"it refers to {path[:100]}, which Celery does not write there")
        return _GLOBALS[path]


def import_revoked(name: str, store: Callable[[Sequence[str]], bool]) -> None:
    """Pass the ids in Celery's file to `store`, unless there is no such file or its contents were imported before.

    The file is never changed. Once `store` has returned True, its digest is written to ``NAME.imported``.

    Raises:
        ImproperlyConfigured: The file cannot be read, so revoked tasks might run.
    """
    receipt = Path(f"{name}.imported")
    try:
        contents = read_files(name)
        digest = hashlib.sha256(b"".join(contents.values())).hexdigest().encode()
        was_imported = receipt.exists() and receipt.read_bytes() == digest
        if was_imported or not any(contents.values()):
            return
        ids = _decode(contents)
    except Exception as error:  # damaged data can make dbm and pickle raise nearly anything
        raise ImproperlyConfigured(
            f"--statedb (worker_state_db) {name}: cannot read Celery's revoked ids: {error}; use the Python that wrote "
            "the file, or move it away and revoke those tasks again"
        ) from error

    if store(ids):
        receipt.write_bytes(digest)


def _decode(contents: Mapping[str, bytes]) -> list[str]:
    entry = read_pickle(contents, b"zrevoked")
    if not entry:
        return []
    items = _unpickle(zlib.decompress(_unpickle(entry)))
    return [str(task_id) for task_id in items]


def _unpickle(data: bytes) -> Any:
    return _Unpickler(io.BytesIO(data)).load()
