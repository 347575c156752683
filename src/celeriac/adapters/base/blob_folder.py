"""A blob store for large message bodies in a directory: one file each, with the expiry time as its mtime."""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from celeriac._core.model.errors import BackendUnavailable
from celeriac._core.model.ports import Clock
from celeriac._core.system.files import SHARED, TRY_EXCLUSIVE, lock_file, open_or_create, retry_if_in_use

_NO_EXPIRY = 2.0**33
"""A timestamp later than any expiry that every file system can still store."""
_SWEEP_S = 60.0
"""Minimum interval between two sweeps by one process."""
_UNFINISHED_S = 3600.0
"""Age after which a temporary file is assumed to belong to a killed writer."""
_LOCK = ".lock"
_UNFINISHED = ".new-"
_OWN_FILE = re.compile(rf"[0-9a-f]{{64}}-\w+|{re.escape(_UNFINISHED)}[0-9a-f]{{16}}")
"""A blob, whose key is a digest and a lifetime, or a temporary file. Anyone else's file would look expired."""


class BlobFolder:
    """A blob store in a directory, safe for many processes, and for several machines if they share the directory.

    Each process removes expired files on first use and then at most once a minute.
    """

    def __init__(self, folder: str, clock: Clock) -> None:
        self._folder = Path(folder)
        self._clock = clock
        self._swept_at: float | None = None

    def put(self, key: str, data: bytes, keep_s: float | None) -> None:
        """Write a blob atomically. It expires after `keep_s` seconds, or never if that is None."""
        now = self._clock.wall()
        until = _NO_EXPIRY if keep_s is None else now + keep_s
        new = self._folder / f"{_UNFINISHED}{secrets.token_hex(8)}"

        with self._translate_errors():
            self._folder.mkdir(parents=True, exist_ok=True)
            self._sweep()
            try:
                new.write_bytes(data)
                os.utime(new, (now, until))
                # Excludes `_sweep`, which could otherwise remove a file that is replaced just after it was found
                # expired.
                with self._locked(SHARED):
                    retry_if_in_use(lambda: new.replace(self._folder / key))
            except BaseException:
                new.unlink(missing_ok=True)
                raise

    def get(self, key: str) -> bytes | None:
        """Return a blob, or None if it is missing or expired."""
        with self._translate_errors():
            self._sweep()
            try:
                with retry_if_in_use(lambda: (self._folder / key).open("rb")) as file:
                    return file.read() if os.fstat(file.fileno()).st_mtime > self._clock.wall() else None
            except FileNotFoundError:
                return None

    def _sweep(self) -> None:
        """Remove expired files, unless the lock is in use."""
        if self._swept_at is not None and self._clock.monotonic() - self._swept_at < _SWEEP_S:
            return
        self._swept_at = self._clock.monotonic()
        with suppress(BlockingIOError, FileNotFoundError), self._locked(TRY_EXCLUSIVE):
            now = self._clock.wall()
            for entry in os.scandir(self._folder):
                late_s = _UNFINISHED_S if entry.name.startswith(_UNFINISHED) else 0.0
                if _OWN_FILE.fullmatch(entry.name) and entry.is_file() and entry.stat().st_mtime + late_s <= now:
                    with suppress(FileNotFoundError, PermissionError):  # on Windows, a reader prevents it
                        os.unlink(entry.path)  # noqa: PTH108 - a path from scandir

    @contextmanager
    def _locked(self, how: int) -> Iterator[None]:
        """Hold the directory's lock, which the kernel releases if the process dies."""
        file = open_or_create(self._folder / _LOCK)
        try:
            lock_file(file, how)
            yield
        finally:
            os.close(file)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as exc:
            raise BackendUnavailable(f"cannot use the folder of large bodies {str(self._folder)!r}: {exc}") from exc
