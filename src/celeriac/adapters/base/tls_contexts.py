"""The SSL contexts that the connections of a process share.

Loading a bundle of certificate authorities, such as the system's, takes tens of milliseconds and about a megabyte. A
worker tries to connect several times a second during an outage, so it cannot load them for each attempt. Nor can it load
them only once, because certificates are renewed while it runs.

A context is therefore reused until one of its files changes, and for at most a minute. That limit covers the changes
that no file shows, such as those in the certificate store of Windows.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable, Hashable, Iterable
from pathlib import Path
from typing import NamedTuple

_REUSE_S_MAX = 60.0


class _Loaded(NamedTuple):
    """A context, with what it was made from."""

    context: ssl.SSLContext
    versions: list[object]
    process_id: int
    """A forked child makes its own context, because a thread of the parent may have held one of OpenSSL's locks."""
    expires_at: float


_loaded: dict[Hashable, _Loaded] = {}


def shared_context(
    settings: Hashable, paths: Iterable[str | None], make: Callable[[], ssl.SSLContext]
) -> ssl.SSLContext:
    """Return the context for `settings`, which the caller must not change. Thread-safe.

    Args:
        settings: All that `make` depends on, apart from the contents of files.
        paths: The files and directories that `make` reads, apart from the system's. Empty entries are ignored.
        make: Returns a new context. Its errors are raised.
    """
    system = ssl.get_default_verify_paths()
    versions = [_version_of(path) for path in (*paths, system.cafile, system.capath) if path]
    now = time.monotonic()
    known = _loaded.get(settings)
    if known and known.versions == versions and known.process_id == os.getpid() and now < known.expires_at:
        return known.context
    context = make()
    _loaded[settings] = _Loaded(context, versions, process_id=os.getpid(), expires_at=now + _REUSE_S_MAX)
    return context


def _version_of(path: str) -> object:
    """Return a value that changes when a file is written or replaced, or a link leads to another file."""
    try:
        status = Path(path).stat()
    except (OSError, ValueError):
        return None  # loading the file reports the error
    return (status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
