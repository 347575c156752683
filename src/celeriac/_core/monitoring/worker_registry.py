"""The list of workers in the state store, by which a lost worker is told from one that has shut down.

One key lists the names, and is changed only when a worker joins or leaves. Each worker renews a key of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import partial

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.ids import random_id
from celeriac._core.model.ports import AtomicKvStore
from celeriac._core.monitoring.recent_runs import RunCounts
from celeriac._core.runtime.unreadable import decode_or_warn
from celeriac._core.runtime.updates import Write, update_key

RENEW_S = 5.0
LOST_S = 15.0
"""A worker that has not renewed its record for this long is lost, unless it answers remote control."""
KEEP_S = 86400.0
_NAMES_KEY = "workers:names"


class Holding(Struct, frozen=True, array_like=True):
    """The tasks of one queue that only their worker can count."""

    claimed: int
    limited: int
    """How many of the claimed ones wait for a limit."""
    deferred: int
    """How many tasks the worker has returned to the broker with a delay, because a limit will not admit them soon."""
    skipped: int = 0
    """How many tasks of a full pool the worker keeps claiming and returning, to find tasks for another pool.

    `claimed` leaves them out.
    """


class HeldCall(Struct, frozen=True):
    """A due call that the broker does not show as ready, because a worker holds it or has deferred it for a limit."""

    id: str
    task: str
    queue: str
    due_at: float | None = None
    """The POSIX time since which it has waited, if its message tells."""
    lane: str = ""
    history: int = 0
    was_delivered: bool = False
    """Whether it was delivered before this worker got it."""
    cancel_scope: str = ""
    """The header of that name, which tells its bundle."""


class WorkerRecord(Struct, frozen=True):
    """What a worker last wrote about itself."""

    name: str
    queues: tuple[str, ...]
    seen_at: float
    """POSIX seconds on the worker's clock."""
    has_stopped: bool = False
    holdings: dict[str, Holding] = {}
    """By queue. One of which the worker has no task is left out."""
    awaits_slot: bool = False
    """Whether a limit would let it start a task for which it has no free slot."""
    periods: dict[str, list[RunCounts]] = {}
    """By task, the counts of its latest runs in consecutive periods of time, oldest first."""
    outage: str = ""
    """The error that keeps it from claiming and committing, if any."""
    release: str | None = None
    mixed_since_at: dict[str, float] = {}
    """For each of its queues that several releases consume, since when they do, in POSIX seconds."""
    listeners: dict[str, float] = {}
    """The workers of this name that take remote commands: when each was last seen, by a random id.

    Workers with the same name share one record, so this is what tells how many of them will answer a command.
    """
    knows_bundles: bool = False
    """Whether it counts and pauses the calls of bundles. An older worker runs them like any other."""
    start_within_s: dict[str, float] = {}
    """By task, the option of this name, for a process that lacks the task."""
    held_calls: list[HeldCall] = []
    """The oldest of each queue, for each task with `start_within`."""
    limit_lanes: list[str] = []
    """Some of the lanes in which it has left the calls of such tasks for a limit."""

    @property
    def runs(self) -> dict[str, RunCounts]:
        """The totals of its latest runs, by task."""
        return {task: sum(periods, RunCounts()) for task, periods in self.periods.items()}

    def is_alive(self, since_at: float) -> bool:
        """Return whether the worker has not shut down, and was seen after this POSIX time."""
        return not self.has_stopped and self.seen_at > since_at

    def live_listeners(self, now: float) -> dict[str, float]:
        """Return the `listeners` that are not lost at this POSIX time."""
        return {listener: seen_at for listener, seen_at in self.listeners.items() if seen_at > now - LOST_S}


class MixedQueue(Struct, frozen=True):
    """A queue whose workers run different releases."""

    workers: list[WorkerRecord]
    since_at: float


def mixed_queues(records: Iterable[WorkerRecord], now: float) -> dict[str, MixedQueue]:
    """Return the queues that several releases consume, by name. The workers without a label count as one release."""
    consumers: dict[str, list[WorkerRecord]] = {}
    for record in records:
        if record.seen_at > now - LOST_S:  # also one that has just shut down, because its successor may be starting
            for queue in record.queues:
                consumers.setdefault(queue, []).append(record)
    return {
        queue: MixedQueue(workers, since_at=min(worker.mixed_since_at.get(queue, now) for worker in workers))
        for queue, workers in consumers.items()
        if len({worker.release for worker in workers}) > 1
    }


class WorkerRegistry:
    """The records of the workers. All methods raise the errors of the store."""

    def __init__(self, store: AtomicKvStore) -> None:
        self._store = store
        self._written: bytes | None = None
        """The record as this object last wrote it, or None until a write has also put the name into the list."""
        self._listener_id = random_id()

    def read(self) -> list[WorkerRecord]:
        """Return the records that have not expired, sorted by name."""
        return self._records(_names(self._store.get_many([_NAMES_KEY])[0]))

    def read_all(self) -> list[WorkerRecord]:
        """Return the records of the workers on all brokers, if the store can list its keys, which is slow."""
        store = self._store.unscoped()
        try:
            return _read_records(store, list(store.scan(_key(""))))
        except NotImplementedError:
            return self.read()

    def write(self, record: WorkerRecord, *, is_listening: bool = False) -> None:
        """Write this worker's record: in one operation, unless it is new or was changed meanwhile.

        `is_listening` says whether the worker takes remote commands.
        """
        key = _key(record.name)
        value = self._encode(record, self._written, is_listening=is_listening)
        keep_s = LOST_S if record.has_stopped else KEEP_S
        # This is the first write, or the record is no longer the one that this worker wrote. The name may then be
        # missing from the list too. If adding it fails, `_written` stays as it is, so that the next write tries
        # again.
        if self._written is None or not self._store.compare_and_set(key, self._written, value, keep_s):
            if record.has_stopped and self._written is not None:
                # A successor with the same name has replaced the record, and must not be shown as stopped.
                return
            (stored,) = self._store.get_many([key])
            value = self._encode(record, stored, is_listening=is_listening)
            self._store.set(key, value, keep_s)
            self._update_names({record.name})
        self._written = value

    def _encode(self, record: WorkerRecord, stored: bytes | None, *, is_listening: bool) -> bytes:
        """Encode this worker's record, with the other listeners of the record that it replaces."""
        old_record = _decode_record(_key(record.name), stored)
        listeners = {} if old_record is None else old_record.live_listeners(record.seen_at)

        listeners.pop(self._listener_id, None)
        if is_listening and not record.has_stopped:
            listeners[self._listener_id] = record.seen_at
        return msgspec.json.encode(replace(record, listeners=listeners))

    def remove(self, names: Collection[str]) -> None:
        """Remove records. A worker that is alive writes its own again."""
        self._store.delete_many([_key(name) for name in names])
        self._update_names(set())

    def _records(self, names: list[str]) -> list[WorkerRecord]:
        return _read_records(self._store, [_key(name) for name in names])

    def _update_names(self, added: set[str]) -> None:
        """Add names and drop those without a record."""

        def write(old: bytes | None) -> Write:
            names = sorted(added | {record.name for record in self._records(_names(old))})
            return (msgspec.json.encode(names) if names else None), None

        update_key(self._store, _NAMES_KEY, write)


def _read_records(store: AtomicKvStore, keys: list[str]) -> list[WorkerRecord]:
    values = store.get_many(keys) if keys else ()
    return [record for record in map(_decode_record, keys, values) if record is not None]


def _decode_record(key: str, value: bytes | None) -> WorkerRecord | None:
    """Return None for a record that is missing or damaged. Its worker writes it again."""
    return decode_or_warn(partial(msgspec.json.decode, type=WorkerRecord), key, value)


def _key(name: str) -> str:
    """Return the key of a worker's record, such as ``workers:record:celery@web1``."""
    return f"workers:record:{name}"


def _names(value: bytes | None) -> list[str]:
    return decode_or_warn(partial(msgspec.json.decode, type=list[str]), _NAMES_KEY, value) or []
