"""The check that the retry of a failed task does not repeat a recorded step under another key.

Names cannot show that: a failed task has no wait ahead, so a step that was renamed, or shifted by a further use of its
name, looks like the next new one. Its function and its arguments are still those of the record.
"""

from __future__ import annotations

import threading
import zlib
from collections.abc import Mapping
from types import BuiltinFunctionType, FunctionType, MethodType

import msgspec

from celeriac.core.durable import RecordedStep, name_of


def checksum_of(work: object, idempotency_key: str) -> int:
    """Return the checksum of a step's work, or 0 if it has none. It leaves out the key, which changes with the name."""
    try:
        data = msgspec.msgpack.encode(work, enc_hook=stand_in)
    except Exception:  # noqa: BLE001 - the arguments of a step need not be serializable
        return 0
    return zlib.crc32(data.replace(idempotency_key.encode(), b""))


def stand_in(value: object) -> object:
    """Return what represents a value that cannot be encoded. It has to be the same in every process."""
    if type(value) is MethodType:
        return type(value.__self__).__name__, value.__func__
    if type(value) is FunctionType or type(value) is BuiltinFunctionType:
        return value.__qualname__
    return type(value).__name__


class RepeatCheck:
    """The recorded steps for which a replay has not yet made an equal call. Several threads may use it."""

    def __init__(self, records: Mapping[str, RecordedStep]) -> None:
        keys_by_checksum: dict[int, list[str]] = {}
        for key, step in records.items():
            if step.checksum:
                keys_by_checksum.setdefault(step.checksum, []).append(key)
        # A checksum that several names share does not identify a step.
        self._unmatched_keys = {
            checksum: keys for checksum, keys in keys_by_checksum.items() if len(set(map(name_of, keys))) == 1
        }
        self._lock = threading.Lock()

    def note_replayed(self, checksum: int) -> None:
        """Note that a call has got a recorded outcome."""
        with self._lock:
            if keys := self._unmatched_keys.get(checksum):
                del keys[0]

    def problem_of_work(self, checksum: int) -> str | None:
        """Return why a call must not run, or None."""
        with self._lock:
            keys = self._unmatched_keys.get(checksum)
            if not keys:
                return None
            return (
                f"it would repeat the recorded step {keys[0]!r}, which had the same function and arguments; keep the "
                "names and the order of recorded steps, give an added step a name of its own, and retry the task. To "
                "run the step again, retry --from it"
            )
