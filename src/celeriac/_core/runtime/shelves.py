"""Reading the `shelve` databases that Celery has left, without changing them."""

from __future__ import annotations

import dbm
import tempfile
from collections.abc import Mapping
from pathlib import Path

_SUFFIXES = ("", ".db", ".dat", ".dir", ".pag", "-wal")
"""What the implementations of `dbm` append to the name of a database."""


def read_files(name: str) -> dict[str, bytes]:
    """Return the contents of a database's files by suffix, or nothing if there are none. Raises OSError."""
    paths = {suffix: Path(name + suffix) for suffix in _SUFFIXES}
    return {suffix: path.read_bytes() for suffix, path in paths.items() if path.is_file()}


def read_pickle(contents: Mapping[str, bytes], key: bytes) -> bytes | None:
    """Return a value from the result of `read_files`. Damaged data can raise nearly anything."""
    # A running Celery may have locked the original, and some databases write even when they are only read.
    with tempfile.TemporaryDirectory() as folder:
        for suffix, data in contents.items():
            Path(folder, f"state{suffix}").write_bytes(data)
        with dbm.open(str(Path(folder, "state")), "w") as database:
            return database.get(key)
