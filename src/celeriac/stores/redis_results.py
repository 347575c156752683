"""Results in Redis, in Celery's layout: ``celery-task-meta-<id>`` holds the record, its name is the channel that tells it.

One server has one `ResultStore` in a process, whoever uses it. `RecordLayout` is what another store on the same server
needs to write records in a transaction of its own.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from celeriac.model.message import Record
from celeriac.model.states import SUCCESS
from celeriac.stores.faults import StoreUnavailable
from celeriac.stores.record_values import record_of, value_of
from celeriac.stores.redis_address import Address, options_of
from celeriac.stores.redis_errors import ServerError
from celeriac.stores.redis_line import Line
from celeriac.stores.redis_link import Command
from celeriac.stores.redis_scripts import script
from celeriac.wire.records import SAVED_GROUP
from celeriac.wire.result_formats import JSON_ONLY, ResultFormats

_TASK = "celery-task-meta-"
_ENDS_OF_PREFIXES = (":", "_", "-", ".")
_CHUNK = 1000
"""So many keys go into one command: a server does nothing else meanwhile."""
_SWAPS_MAX = 100
"""Whoever is overtaken this often, record after record, has no turn."""
_MS_MAX = 10**14
"""The longest lifetime, some three thousand years: what the server adds to its clock must fit 64 bits."""


class RecordLayout(Struct, frozen=True):
    """How records are stored. Opens nothing."""

    address: Address
    prefix: str
    """What the keys of this backend begin with, as Celery makes it of ``global_keyprefix``."""
    task_prefix: bytes
    ordered_chords: bool = True
    """Whether chords that begin here keep the order of their header (`result_chord_ordered`)."""
    formats: ResultFormats = JSON_ONLY

    @classmethod
    def of(cls, url: str, options: Mapping[str, Any]) -> RecordLayout:
        """That of a result backend with this address and these options. Raises StoreMisconfigured."""
        address = Address.parse(url, options)
        prefix = address.prefix
        if prefix and not prefix.endswith(_ENDS_OF_PREFIXES):
            prefix += "_"
        ordered = options_of(url, options).get("result_chord_ordered")
        formats = options.get("result_formats", JSON_ONLY)
        return cls(address, prefix, f"{prefix}{_TASK}".encode(), ordered is None or bool(ordered), formats)

    @property
    def db(self) -> int:
        """The number of the database."""
        return self.address.db

    @property
    def store_id(self) -> str:
        """Names the store."""
        return self.address.store_id

    def key(self, task_id: str) -> bytes:
        """The key of a task's record, and the channel that tells it; a saved group's is that of Celery, too."""
        if task_id.startswith(SAVED_GROUP):
            return f"{self.prefix}{task_id}".encode("utf-8", "surrogatepass")
        return self.task_prefix + task_id.encode("utf-8", "surrogatepass")

    def group_key(self, group_id: str) -> str:
        """The key of a group, and the beginning of those of a chord."""
        return f"{self.prefix}{SAVED_GROUP}{group_id}"

    def args(self, record: Record) -> tuple[bytes, bytes, int]:
        """What ``store_record`` of ``records.lua`` is given: key, value and lifetime in milliseconds, 0 for ever."""
        return self.key(record.id), value_of(record, self.formats), milliseconds(record.expires_s)

    def settle_unsure(self, line: Line, records: Sequence[Record]) -> None:
        """Store records of which a script said that what stands in their place must be looked into first.

        Raises StoreUnavailable.
        """
        for record in records:
            key, value, expires_ms = self.args(record)
            for _ in range(_SWAPS_MAX):
                old = line.call(b"GET", key)
                if old is not None and record_of(record.id, old, self.formats).state == SUCCESS:
                    break
                if old is None:  # gone meanwhile
                    if not line.eval(script("write_records"), [key], [value, expires_ms]):
                        break
                elif line.eval(script("swap_record"), [key], [old, value, expires_ms]):
                    break
            else:
                raise StoreUnavailable(f"the record of {record.id} changed {_SWAPS_MAX} times while it was written")


def milliseconds(seconds: float | None) -> int:
    """A lifetime as the server takes it; 0 stands for ever."""
    return 0 if seconds is None else max(1, int(min(seconds * 1000 + 0.999, _MS_MAX)))


class Results:
    """Records on one line."""

    def __init__(self, line: Line, layout: RecordLayout) -> None:
        self._line = line
        self._layout = layout

    def write(self, records: Sequence[Record]) -> None:
        """Store records; the last of an id wins, but nothing replaces a SUCCESS; who waits is told."""
        for start in range(0, len(records), _CHUNK):
            part = records[start : start + _CHUNK]
            keys: list[bytes] = []
            args: list[bytes | int] = []
            for record in part:
                key, value, expires_ms = self._layout.args(record)
                keys.append(key)
                args += (value, expires_ms)
            unsure = self._line.eval(script("write_records"), keys, args)
            if unsure:
                self._layout.settle_unsure(self._line, [part[place] for place in unsure])

    def read(self, ids: Sequence[str]) -> list[Record | None]:
        """The records of `ids` in that order; None where there is none."""
        if not ids:
            return []
        key = self._layout.key
        parts = [ids[start : start + _CHUNK] for start in range(0, len(ids), _CHUNK)]
        found: list[Record | None] = []
        for part, values in zip(
            parts, run_repeatable(self._line, [(b"MGET", *map(key, part)) for part in parts]), strict=True
        ):
            found += (
                None if value is None else record_of(task_id, value, self._layout.formats)
                for task_id, value in zip(part, values, strict=True)
            )
        return found

    def forget(self, ids: Sequence[str]) -> None:
        """Delete records; unknown ids are ignored."""
        if ids:
            keys = list(map(self._layout.key, ids))
            run_repeatable(
                self._line, [(b"UNLINK", *keys[start : start + _CHUNK]) for start in range(0, len(keys), _CHUNK)]
            )


def run_repeatable(line: Line, commands: Sequence[Command]) -> list[Any]:
    """The replies to commands that may be given twice. Raises the fault of an error reply."""
    began = time.monotonic()
    try:
        replies = line.run(commands)
    except StoreUnavailable as exc:
        if not exc.maybe_done or time.monotonic() - began > line.address.timeout_s / 2:
            raise
        replies = line.run(commands)  # the connection broke; another one may do
    for reply in replies:
        if isinstance(reply, ServerError):
            raise line.link.fault(reply)
    return replies
