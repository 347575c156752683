"""The results that a process has received over ``rpc://``.

The server deletes a result once it is acknowledged, so this cache has the only copy. A program may send tasks for months
and read few of their results, so the cache is bounded, and evicts the oldest records. An evicted record reads as a
failure that explains the eviction, or a later wait for it would never end.
"""

from __future__ import annotations

import logging
import time
from collections import OrderedDict
from collections.abc import Container

from celeriac._core.model.errors import BackendRejected
from celeriac._core.model.message import Record
from celeriac._core.model.states import SUCCESS
from celeriac._core.runtime.recent import RecentDict
from celeriac._core.runtime.throttle import LogThrottle
from celeriac._core.wire.records import RecordHead, encode_failure

log = logging.getLogger("celeriac.results")

RECORDS_MAX = 10_000
"""The most records that are kept, apart from those that a caller waits for."""
BYTES_MAX = 64 * 1024 * 1024
"""The limit on their total size."""
_DROPPED_MAX = 20_000
"""How many ids of evicted records are remembered, so that reading one reports the eviction."""
_RECORD_BYTES = 500
"""The approximate memory overhead of a record beyond its payload."""
_WARN_INTERVAL_S = 60.0
_DROPPED = (
    f"its result was dropped: more than {RECORDS_MAX:,} results, or {BYTES_MAX >> 20} MiB, were received and not "
    "read. Set ignore_result where results are not read, or use a result_backend that stores them"
)


class ReplyCache:
    """Received records by task id. Not thread-safe: the caller holds a lock.

    Args:
        wanted: The ids that callers wait for. Their records are not evicted.
        expires_s: How long a record is kept, in seconds, or None to keep it until it is evicted.
    """

    def __init__(self, wanted: Container[str], expires_s: float | None) -> None:
        self._wanted = wanted
        self._expires_s = expires_s
        self._records: OrderedDict[str, tuple[Record, float]] = OrderedDict()
        """Records with their arrival times, oldest first, except that `_evict` moves a wanted one to the end."""
        self._bytes = 0
        self._dropped = RecentDict[str, None](_DROPPED_MAX)
        self._warnings = LogThrottle(1, _WARN_INTERVAL_S)

    def __len__(self) -> int:
        return len(self._records)

    def get(self, task_id: str) -> Record | None:
        """Return a task's latest record, a FAILURE record if it was evicted, or None."""
        found = self._records.get(task_id)
        if found is not None:
            return found[0]
        if task_id in self._dropped:
            head = RecordHead(task_id, children=None)
            return encode_failure(head, BackendRejected(f"task {task_id}: {_DROPPED}"), None, None)
        return None

    def put(self, record: Record) -> bool:
        """Store a record. Return False if the task already has a SUCCESS record, which is never replaced."""
        records = self._records
        now = time.monotonic()
        old = records.get(record.id)
        if old is not None:
            if old[0].state == SUCCESS:
                return False
            self._bytes -= _size(old[0])
            del records[record.id]
        elif self._dropped:
            self._dropped.pop(record.id, None)

        records[record.id] = (record, now)
        self._bytes += _size(record)

        if self._expires_s is not None:
            self._expire(now - self._expires_s)
        if len(records) > RECORDS_MAX or self._bytes > BYTES_MAX:
            self._evict(now)
        return True

    def forget(self, task_id: str) -> None:
        """Remove a task's record and any note of its eviction."""
        found = self._records.pop(task_id, None)
        if found is not None:
            self._bytes -= _size(found[0])
        self._dropped.pop(task_id, None)

    def clear(self) -> None:
        """Remove all records."""
        self._records.clear()
        self._dropped.clear()
        self._bytes = 0

    def _expire(self, before: float) -> None:
        while self._records:
            task_id, (_, received_at) = next(iter(self._records.items()))
            if received_at > before:
                return
            self.forget(task_id)

    def _evict(self, now: float) -> None:
        """Evict the oldest records. Those that a caller waits for move to the end instead."""
        for _ in range(len(self._records)):
            if len(self._records) <= RECORDS_MAX and self._bytes <= BYTES_MAX:
                return

            task_id, (record, _) = next(iter(self._records.items()))
            if task_id in self._wanted:
                self._records.move_to_end(task_id)
                continue

            del self._records[task_id]
            self._bytes -= _size(record)
            self._dropped[task_id] = None

            if self._warnings.allow(now):
                log.warning("task %s: %s", task_id, _DROPPED, extra={"action": "results_dropped"})


def _size(record: Record) -> int:
    return len(record.payload) + _RECORD_BYTES
