"""The check that the retry of a failed task neither repeats a recorded step under another key nor skips one.

A user often changes the code of a failed task and then retries it. The change may rename a step, or add a use of a
name, which shifts the numbers in the keys of the later uses. In a waiting task, `Replay` notices this, because new work
appears before the recorded wait. A failed task has no wait ahead, so such a step looks like the next new one.

Its function and its arguments are still those of its record, however. Each record has a checksum of them, and this
module compares the checksums.
"""

from __future__ import annotations

import threading
import zlib
from collections.abc import Mapping
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any

import msgspec

from celeriac._features.durable.rules import OpenStep, RecordedStep, name_of

_ADVICE = "keep the names and the order of recorded steps, give an added step a name of its own, and retry the task"


def identity_of(call: partial[Any]) -> object | None:
    """Return what tells the call of a step's function from other calls, or None if nothing does."""
    function = call.func
    if call.args or call.keywords:
        return (_stand_in(function), (call.args, call.keywords))
    if type(function) is not FunctionType:
        return None
    # A function without arguments, such as a lambda, works on its constants and on what it has captured.
    try:
        captured_values = [cell.cell_contents for cell in function.__closure__ or ()]
    except ValueError:  # one of them has not been assigned yet
        return None
    code = function.__code__
    return (function.__qualname__, code.co_names, code.co_consts, function.__defaults__, captured_values)


def checksum_of(work: object, idempotency_key: str) -> int:
    """Return the checksum of a step's work, or 0 if it has none. It leaves out the key, which changes with the name."""
    try:
        data = msgspec.msgpack.encode(work, enc_hook=_stand_in)
    except Exception:  # noqa: BLE001 - the arguments of a step need not be serializable
        return 0
    return zlib.crc32(data.replace(idempotency_key.encode(), b""))


def _stand_in(value: object) -> object:
    """Return what represents a value that cannot be encoded. It has to be the same in every process."""
    if type(value) is MethodType:
        return type(value.__self__).__name__, value.__func__
    if type(value) is FunctionType or type(value) is BuiltinFunctionType:
        return value.__qualname__
    return type(value).__name__


class RepeatCheck:
    """The recorded steps for which a replay has not yet made an equal call. Several threads may use it."""

    def __init__(self, records: Mapping[str, RecordedStep], open_steps: Mapping[str, OpenStep]) -> None:
        self._checksums = {key: step.checksum for key, step in records.items()}
        self._failed_keys = {step.checksum: key for key, step in open_steps.items() if step.checksum}
        keys_by_checksum: dict[int, list[str]] = {}
        for key, step in records.items():
            if step.checksum:
                keys_by_checksum.setdefault(step.checksum, []).append(key)
        # A checksum that several names share does not identify a step.
        self._unmatched_keys = {
            checksum: keys for checksum, keys in keys_by_checksum.items() if len(set(map(name_of, keys))) == 1
        }
        self._lock = threading.Lock()

    def problem_of_replay(self, key: str, checksum: int) -> str | None:
        """Note that a call gets the record of `key`, and return why it must not, or None."""
        with self._lock:
            keys = self._unmatched_keys.get(checksum)
            own_key = keys.pop(0) if keys else self._failed_keys.get(checksum)
        is_own_record = self._checksums.get(key, 0) in {0, checksum}
        if is_own_record or own_key is None or name_of(own_key) != name_of(key):
            return None
        return (
            f"it would get the record of another call, because it has the function and arguments of {own_key!r}; "
            f"{_ADVICE}"
        )

    def problem_of_work(self, checksum: int) -> str | None:
        """Return why a call must not run, or None."""
        with self._lock:
            keys = self._unmatched_keys.get(checksum)
            if not keys:
                return None
            return (
                f"it would repeat the recorded step {keys[0]!r}, which had the same function and arguments; "
                f"{_ADVICE}. To run the step again, retry --from it"
            )
