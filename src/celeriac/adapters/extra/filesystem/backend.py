"""The file system result backend: ``file:///path``, with one file per key as in Celery."""

from __future__ import annotations

import os
import time
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_url
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.system.files import TRY_EXCLUSIVE, UNLOCK, lock_file, retry_if_in_use
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.extra.filesystem.files import classify, write_atomically

_LOCKS = 32
_LOCK_WAIT_S = 10.0


class FileBackend(AtomicKeyValueBackend):
    """Results in a directory, which is created if necessary. Several machines need a share that supports `flock`.

    As in Celery, a result expires ``result_expires`` after its file was written.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        parsed = parse_url(url)
        if not parsed.path or parsed.host not in {None, "localhost"}:
            raise StoreMisconfigured("result_backend: write file:///path/to/directory, with an absolute path")
        self._folder = Path("/", parsed.path)
        self._locks = self._folder / ".celeriac-locks"
        self._expires_s: float | None = options.get("result_expires_s")
        self.facts = BackendFacts(
            "file", shared=True, durability="process", expires=False, pushes=False, store_id=f"file://{self._folder}"
        )

    def _connect(self) -> None:
        self._locks.mkdir(parents=True, exist_ok=True)

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return classify(exc)

    def _get(self, key: str) -> Stored | None:
        try:
            with retry_if_in_use(lambda: (self._folder / key).open("rb")) as file:
                value = file.read()
                written_at = os.fstat(file.fileno()).st_mtime
        except FileNotFoundError:
            return None
        if not value:  # Celery writes in place, and has only just opened the file
            return None
        return Stored(value, value, written_at + self._expires_s if self._expires_s else None)

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        with self._locked(key):
            write_atomically(self._folder / key, value)

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        with self._locked(key):
            stored = self._get(key)
            if (None if stored is None else stored.version) != version:
                return False
            write_atomically(self._folder / key, value)
            return True

    def _delete(self, key: str) -> None:
        with self._locked(key):
            retry_if_in_use(lambda: (self._folder / key).unlink(missing_ok=True))

    def _keys(self, prefix: str) -> Iterable[str]:
        return [name for name in os.listdir(self._folder) if name.startswith(prefix)]

    @contextmanager
    def _locked(self, key: str) -> Iterator[None]:
        deadline = time.monotonic() + _LOCK_WAIT_S
        backoff = Backoff(0.0002, 0.02)
        with (self._locks / str(zlib.crc32(key.encode()) % _LOCKS)).open("ab") as file:
            while True:
                try:
                    lock_file(file.fileno(), TRY_EXCLUSIVE)
                    break
                except BlockingIOError:
                    if time.monotonic() > deadline:
                        raise StoreUnavailable(f"another process has locked {file.name} for too long") from None
                    time.sleep(backoff.next_delay())

            try:
                yield
            finally:
                lock_file(file.fileno(), UNLOCK)  # closing is not enough if a fork has copied the descriptor
