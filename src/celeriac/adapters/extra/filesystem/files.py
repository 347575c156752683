"""File operations shared by the file system broker and result backend."""

from __future__ import annotations

import errno
import uuid
from pathlib import Path

from celeriac._core.model.errors import CeleriacError
from celeriac._core.system.files import retry_if_in_use
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable

_MISCONFIGURED = frozenset({errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EEXIST})


def write_atomically(path: Path, data: bytes) -> None:
    """Create or replace a file so that no reader sees a part of it."""
    temporary = path.with_name(f".celeriac-{uuid.uuid4().hex}")
    try:
        temporary.write_bytes(data)
        retry_if_in_use(lambda: temporary.replace(path))
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def classify(exc: Exception) -> type[CeleriacError]:
    """Return the store error for an error of the file system."""
    code = exc.errno if isinstance(exc, OSError) else None
    if code in _MISCONFIGURED:
        return StoreMisconfigured
    return StoreRejected if code == errno.ENAMETOOLONG else StoreUnavailable
