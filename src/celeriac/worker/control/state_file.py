"""The file of ``--statedb``, in which a worker keeps revoked task ids across restarts."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.runtime.recent import RecentDict

log = logging.getLogger("celeriac.worker")


class StateFile:
    """Revoked ids, one JSON string per line. Each is written when it arrives, so that it survives ``kill -9``.

    Args:
        name: The file's path without ``.jsonl``. The suffix keeps it apart from a Celery worker's file.
        ids_max: How many of the latest ids to keep.

    Raises:
        ImproperlyConfigured: The file cannot be read or written.
    """

    def __init__(self, name: str, ids_max: int) -> None:
        self.name = name
        self._path = Path(f"{name}.jsonl")
        self._ids_max = ids_max
        try:
            self._path.touch()
            self.ids = self._compact()
            """The ids that the file held when it was opened, oldest first."""
        except OSError as exc:
            raise ImproperlyConfigured(
                f"--statedb (worker_state_db) {name}: {exc.strerror}; choose a file in a writable directory"
            ) from exc

    def add(self, ids: Sequence[str]) -> None:
        """Append ids. A failure is logged, because the revocation still applies to this node."""
        try:
            with self._path.open("ab") as file:
                file.write(_encode(ids))
            self._lines += len(ids)
            if self._lines > 2 * self._ids_max:
                self._compact()
        except OSError as exc:
            log.warning("cannot save revoked ids in %s: %s", self._path, exc, extra={"action": "statedb_failed"})

    def _compact(self) -> list[str]:
        """Rewrite the file with the latest distinct ids, and return them."""
        ids = RecentDict[str, None](self._ids_max)
        for line in self._path.read_bytes().splitlines():
            with suppress(msgspec.DecodeError, UnicodeDecodeError):  # a line that a crash has cut short
                ids[msgspec.json.decode(line, type=str)] = None
        kept = list(ids)
        temporary = self._path.with_suffix(".new")
        temporary.write_bytes(_encode(kept))
        temporary.replace(self._path)
        self._lines = len(kept)
        return kept


def _encode(ids: Sequence[str]) -> bytes:
    return b"".join(msgspec.json.encode(task_id) + b"\n" for task_id in ids)
