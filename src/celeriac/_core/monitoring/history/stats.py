"""The summaries of runs in the state store: one key for each interval, which all workers add to (docs/design/operating.md).

Time is divided into intervals of each length in `INTERVALS_KEPT`. An interval has up to three kinds of `SummaryTable`,
each under a key of its own. One has the runs of all tasks, with a row for each task. One has the *discarded* calls,
which have ended without a run. And a task with `stats_by` has a table with a row for each value of that argument, such
as each tenant.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

import msgspec
from msgspec import Struct, field

from celeriac._core.limits.keys import digest_of
from celeriac._core.model.ports import AtomicKvStore, KvStore
from celeriac._core.monitoring.stats import SummaryTable
from celeriac._core.runtime.recent import RecentDict
from celeriac._core.runtime.unreadable import decode_or_warn
from celeriac._core.runtime.updates import attempts

INTERVALS_KEPT = {60: 60, 3600: 24, 6 * 3600: 28}
"""By the seconds of an interval, how many are kept."""
_DISCARDED_SUFFIX = ":discarded"
_WRITE_IDS_MAX = 32
_WRITE_ID_BYTES = 6
_READ_TOGETHER_MAX = 12
_UNWRITTEN_MAX = 2000
"""The number of tables that wait while the store is unavailable. Beyond it, the oldest are dropped."""


class _Stored(Struct, array_like=True):
    table: SummaryTable = field(default_factory=SummaryTable)
    write_ids: list[bytes] = []
    """The ids of the latest additions, so that a write whose reply was lost is not added twice."""


class _Addition(Struct):
    """Runs that are not yet in the store."""

    key: str
    ttl_s: float
    has_values: bool
    """Whether the rows are the values of one task's argument. The number of such rows has to be limited."""
    table: SummaryTable = field(default_factory=SummaryTable)
    write_id: bytes = field(default_factory=lambda: os.urandom(_WRITE_ID_BYTES))


class StatsWriter:
    """The writer of one process. Not thread-safe."""

    def __init__(self, kv: AtomicKvStore) -> None:
        self._kv = kv
        self._unwritten = RecentDict[str, _Addition](_UNWRITTEN_MAX)
        self._current: _Addition | None = None
        """The addition that may have been stored already, and therefore must not change."""

    @property
    def has_unwritten(self) -> bool:
        """Whether `flush` has anything to write."""
        return bool(self._unwritten) or self._current is not None

    def add(self, at: float, table: SummaryTable, task: str | None = None) -> None:
        """Prepare runs that ended at POSIX time `at` for `flush`.

        Without `task`, the table has a row for each task. With it, the table has a row for each value of that task.
        """
        self._add(at, table, _suffix_of(task), has_values=task is not None)

    def add_discarded(self, at: float, table: SummaryTable) -> None:
        """Prepare the calls of all tasks that ended without a run at POSIX time `at` for `flush`."""
        self._add(at, table, _DISCARDED_SUFFIX, has_values=False)

    def _add(self, at: float, table: SummaryTable, suffix: str, *, has_values: bool) -> None:
        for interval_s, count in INTERVALS_KEPT.items():
            key = _key(interval_s, int(at // interval_s * interval_s), suffix)
            if key not in self._unwritten:
                self._unwritten[key] = _Addition(key, ttl_s=interval_s * (count + 1), has_values=has_values)
            _merge(self._unwritten[key].table, table, has_values=has_values)

    def flush(self) -> None:
        """Write what was added.

        Raises:
            BackendError: The store has failed. A later call goes on where this one stopped.
        """
        keys = list(self._unwritten)[:_READ_TOGETHER_MAX]
        values = dict(zip(keys, self._kv.get_many(keys), strict=True)) if keys else {}
        while self.has_unwritten:
            addition = self._current or self._unwritten.popitem(last=False)[1]
            self._current = addition
            for _ in attempts(addition.key):
                if self._try_write(addition, values):
                    break
            self._current = None

    def _try_write(self, addition: _Addition, values: dict[str, bytes | None]) -> bool:
        """Try once to add to a stored table. A value in `values` spares the request to read it, and is used up."""
        old = values.pop(addition.key) if addition.key in values else self._kv.get_many([addition.key])[0]
        stored = _decode(addition.key, old)
        if addition.write_id in stored.write_ids:
            return True
        _merge(stored.table, addition.table, has_values=addition.has_values)
        stored.write_ids = [addition.write_id, *stored.write_ids][:_WRITE_IDS_MAX]
        return self._kv.compare_and_set(addition.key, old, msgspec.msgpack.encode(stored), addition.ttl_s)


def read_tables(kv: KvStore, interval_s: int, starts: Sequence[int], task: str | None = None) -> list[SummaryTable]:
    """Return a table for each interval that begins at one of `starts`.

    Without `task`, a table has a row for each task, which includes its discarded calls. With `task`, it has a row for
    each value of that task.
    """
    keys = [_key(interval_s, at, _suffix_of(task)) for at in starts]
    if task is None:
        keys += [_key(interval_s, at, _DISCARDED_SUFFIX) for at in starts]
    tables = [stored.table for stored in map(_decode, keys, kv.get_many(keys))]
    for index, discarded in enumerate(tables[len(starts) :]):
        tables[index].add(discarded)
    return tables[: len(starts)]


def _key(interval_s: int, at: int, suffix: str) -> str:
    """Return the key of an interval, such as ``stats:60:1700000040:discarded``: its length, its start and the suffix."""
    return f"stats:{interval_s}:{at}{suffix}"


def _suffix_of(task: str | None) -> str:
    return "" if task is None else f":{digest_of(task)}"


def _merge(table: SummaryTable, other: SummaryTable, *, has_values: bool) -> None:
    table.add(other)
    if has_values:
        table.limit_values()


_decode_stored = msgspec.msgpack.Decoder(_Stored).decode


def _decode(key: str, data: bytes | None) -> _Stored:
    return decode_or_warn(_decode_stored, key, data) or _Stored()
