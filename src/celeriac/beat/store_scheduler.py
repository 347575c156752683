"""The default scheduler, of which any number may run at the same time.

Each scheduler computes the due times of all entries. When one is due, it takes a lock with a lease, reads how far the
entry has got, sends what is left, records that and releases the lock. A scheduler that dies between sending and
recording leaves runs that the next one sends again, with the same ids; workers drop those copies.

The schedulers share the cursor of each entry through its run record. That record has a *fingerprint*, a hash of the
schedule that the cursor belongs to. A run is *missed* if it became due while no scheduler was able to send. The entry's
field ``missed`` decides whether such runs are still sent.

Without a state store, all that is in a local file, and `entry_locks.py` decides between schedulers with different files.
"""

from __future__ import annotations

import gc
import heapq
import itertools
import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime, tzinfo
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from celeriac._client.protocols import TaskLike
from celeriac._core.model.errors import (
    BackendError,
    BackendRejected,
    BackendUnavailable,
    BrokerRejected,
    BrokerUnavailable,
    CeleriacError,
    ImproperlyConfigured,
    OperationalError,
    SchemaTooNew,
)
from celeriac._core.model.ids import random_id
from celeriac._core.model.marks.ticks import ContinuedRun, continued_key, waiting_key
from celeriac._core.model.states import REVOKED
from celeriac._core.model.times.iso import moment_at
from celeriac._core.rules.schedule.ticks import plan_ticks
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.runtime.throttle import LogOnce
from celeriac.beat.celery_file import CeleryScheduleFile
from celeriac.beat.entry_locks import EntryLocks, lock_name
from celeriac.beat.renames import carry_over_pauses
from celeriac.beat.scheduler import (
    CHECK_MIN_S,
    CLOCK_SKEW_MAX_S,
    EDITABLE_FIELDS,
    ScheduleEntry,
    Scheduler,
    SchedulingError,
    default_entries,
    logger,
    warn_of_future_run,
)
from celeriac.beat.sharing import RunIndex, is_foreign
from celeriac.beat.store import (
    LATE_S,
    RunRecord,
    ScheduleStore,
    StoredEntry,
    bucket_of,
    cursor_of,
    effective_fields,
    entry_name_of,
    fingerprint_of,
)
from celeriac.beat.ticks import DueRun, overlap_key, tick_id, tick_options
from celeriac.result import AsyncResult
from celeriac.schedules import BaseSchedule, clocked, crontab
from celeriac.schedules.entries import InvalidEntry, PeriodicEntry, make_entry
from celeriac.schedules.names import shown_name, with_shown_names

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_POLL_S = 0.5
"""Seconds between two looks for changed entries."""
_REREAD_S = 30.0
"""Seconds between two reads of all stored entries, in case a process died before it announced its change."""
_LOCK_RETRY_S = 0.05
_BATCH_MAX = 500
"""The most entries that are sent under one lock, so that the lock is released long before its lease ends."""
_BROKEN_RETRY_S = 60.0
_DAY_S = 86400


class _Active(Struct, eq=False):
    """An enabled entry and its progress as this scheduler last saw it."""

    entry: PeriodicEntry
    key: str
    """The name of its row in the table of runs."""
    zone: tzinfo
    fingerprint: int
    declared_by: str | None
    """See `RunRecord.declared_by`. It is None for a stored entry."""
    app_name: str | None
    """The app that has its own runs of the entry, or None if all apps share them."""
    since: float
    """The POSIX time of its last change in the store or of its last run on Celery, or 0."""
    lock: str = ""
    """The name of its lock in the broker. Only an entry of the code has one, and only without a state store."""
    cursor: float = 0.0
    """The POSIX time up to which all runs are sent or left out."""
    has_warned_of_clock: bool = False
    blocked_by: bytes = b""
    """The id of the unfinished run for which a run was last left out, or empty. Only its first skip is a warning."""

    def next_after(self, after: float) -> float | None:
        at: float | None = self.entry.schedule.next_run_at(self.cursor, after, self.zone)
        if at is not None and not at > after:
            raise ValueError(f"next_run_at returned {at!r}, which is not later than {after!r}")
        return at


class _Check(NamedTuple):
    """An item of the heap of entries, which is ordered by the POSIX time `at` of their next check."""

    at: float
    bucket: int
    number: int
    """Unique, so that entries are never compared."""
    active: _Active


class _EntryPlan(Struct):
    """The plan for one entry under the lock: the runs to send, and the progress to record."""

    active: _Active
    cursor: float
    """The entry's cursor once `runs` are sent."""
    runs: list[DueRun]
    keep_s: float
    """For how long workers have to remember these runs, so that they drop a second copy."""
    check_at: float | None
    """When the entry is next looked at, or None for never."""


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Loading many entries would trigger full collections, which find nothing and take a fifth of the time."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class StoreScheduler(Scheduler):
    """A scheduler that keeps its state in the state store, and that follows the changes made with `app.schedules`.

    It takes `schedule_filename` in addition to the arguments of `Scheduler`: the file to use without a state store.
    If Celery has left a file of that name, the entries continue from its last runs, and it is renamed.
    `lease_s` replaces the setting `beat_lease_s`.
    """

    def __init__(self, app: Celeriac, *args: Any, **kwargs: Any) -> None:
        filename = kwargs.get("schedule_filename")
        self.store = ScheduleStore(app, filename)
        self._celery_file = CeleryScheduleFile(str(filename), BaseSchedule(app=app).tz) if filename else None
        """The file in which Celery has recorded the last runs. It is None once those are in the store."""

        self._lease_s: float = kwargs.get("lease_s") or app.conf.seconds("beat_lease_s") or 5.0
        self._token = random_id().encode("ascii")
        """The value of the lock while this scheduler holds it."""
        self._entry_locks = EntryLocks(self.store)

        self._declared: dict[str, Any] = {}
        """The entries of the code by name, in the form of `beat_schedule`."""
        self._configured: dict[str, Any] | None = None
        """`beat_schedule` as it was last read. None from the first tick on, when its changes no longer apply."""
        self._editable = EditableSchedule()

        self._stored: defaultdict[int, dict[str, StoredEntry]] = defaultdict(dict)
        """The unverified rows by bucket, so that a row in the wrong bucket cannot replace the right one."""
        self._stored_buckets: dict[int, bytes | None] = {}
        """The encoded buckets as they were last read, so that only the changed ones are decoded."""
        self._version: bytes | None = None
        """The last value seen of the key that `ScheduleStore.announce_change` writes."""
        self._read_at = -inf
        self._changed: set[str] = set()
        """The names of the entries that must be loaded again."""

        self._has_pruned = False
        """Whether `_prune` has run. Until then, each tick tries the work that a scheduler does once at its start."""
        self._expired: Sequence[_Active] = ()
        """The entries that the last `_expire` has removed, whose records of runs the next one removes."""
        self._expired_at = -inf

        self._active: dict[str, _Active] = {}
        self._checks: list[_Check] = []
        """A heap by time, and then by bucket, so that a batch touches few keys."""
        self._numbers = itertools.count()

        self._running_since = 0.0
        """The POSIX time since which some scheduler has been able to send. Unsent runs due before it are missed."""
        self._announced_at = -inf
        self._ticked_at = -inf

        self._send_error: BaseException | None = None
        """Carries an outage from `apply_async` to `_apply`, past `apply_entry`, which would only log it."""
        self._is_failing = False
        self._backoff = Backoff(0.1, min(2.0, self._lease_s / 3))
        self._report = LogOnce(lambda action, text: logger.error("%s", text, extra={"action": action}))

        super().__init__(app, *args, **kwargs)

    # The entries

    def setup_schedule(self) -> None:
        """Take the entries in the code. The store is first used by `tick`, so it may be unavailable now."""
        self.merge_inplace({**default_entries(self.app), **self.app.conf["beat_schedule"]})
        self._configured = dict(self.app.conf["beat_schedule"])
        if self.store.local_file is not None:
            logger.warning(
                "There is no state store, so the schedule's state is kept in %s. Run only one scheduler, unless the "
                "broker is RabbitMQ. Keep that file across deploys: without it every interval starts anew, so one that "
                "is longer than the time between deploys never fires. Or set state_backend to a Redis URL",
                self.store.local_file,
                extra={"action": "beat.local_state"},
            )

    def get_schedule(self) -> MutableMapping[str, Any]:
        """Return the enabled entries. Edits apply to this scheduler from its next tick, like those of the code.

        Nothing is written to the store here, because a receiver of `beat_init` may be about to change the entries.
        """
        self._apply_edits()
        self._follow_setting()

        now = self.app._celeriac.times.wall()
        runs = RunIndex({})
        with suppress(BackendError):
            self._read_entries(now)
            runs = self._read_changed_runs()

        actives = {name: active for name, active in self._active.items() if name not in self._changed}
        for active in self._load_changed(runs):
            record = runs.nearest(active.entry, active.app_name)
            active.cursor = cursor_of(active.entry, record, active.fingerprint, active.since, now)
            actives[active.entry.name] = active

        self._editable.show({name: self._as_schedule_entry(each, each.entry.options) for name, each in actives.items()})
        return self._editable.entries

    def set_schedule(self, schedule: MutableMapping[str, Any]) -> None:
        """Replace the enabled entries, as by editing the result of `get_schedule`."""
        replacement = dict(schedule)
        entries = self.get_schedule()
        entries.clear()
        entries.update(replacement)

    def _follow_setting(self) -> None:
        """Take the entries that were added to `beat_schedule`, replaced or deleted, as by a receiver of `beat_init`."""
        before = self._configured
        if before is None:
            return
        self._configured = dict(self.app.conf["beat_schedule"])
        for name in before.keys() | self._configured.keys():
            if self._configured.get(name) is not before.get(name):
                self._declare(name, self._configured.get(name))

    def _apply_edits(self) -> None:
        for name, fields in self._editable.take_edits(self._declared).items():
            if self.store.declared_by(self._row_of(name)) is None:
                text = "Periodic task %r is stored, so scheduler.schedule cannot change it; use app.schedules"
                logger.error(text, shown_name(self.app, name), extra={"action": "beat.invalid"})
            else:
                self._declare(name, fields)

    def _declare(self, name: str, fields: object) -> None:
        """Replace an entry of the code, or with None delete it. It is validated when it is loaded."""
        if fields is None:
            self._declared.pop(name, None)
        else:
            self._declared[name] = fields
        self._changed.add(name)

    def update_from_dict(self, dict_: Mapping[str, Any]) -> None:
        """Add or replace entries of this scheduler, given as in `beat_schedule`."""
        self._apply_edits()
        self._declared.update(dict_)
        self._changed.update(dict_)

    def merge_inplace(self, b: Mapping[str, Any]) -> None:
        """Replace the entries from the code with `b`."""
        self._apply_edits()
        self._changed.update(self._declared, b)
        self._declared = dict(b)

    def add(self, **kwargs: Any) -> Any:
        """Add an entry to this scheduler, with the fields of `beat_schedule` and a `name`."""
        self.update_from_dict({kwargs["name"]: kwargs})

    def _refresh(self, now: float) -> None:
        """Load the entries that have changed."""
        self._apply_edits()
        self._follow_setting()
        self._configured = None

        if not self._has_pruned:
            with suppress(BackendRejected, ImproperlyConfigured):  # such rows are reported where they are loaded
                carry_over_pauses(self.store, self._declared)

        self._read_entries(now)
        if not self._has_pruned:
            self.store.note_scheduler_start()
            self._prune()

        if self._changed:
            with _without_garbage_collection():
                self._activate(now)

        if self._celery_file is not None and not self._changed:
            self._celery_file.rename()
            self._celery_file = None

    def _read_entries(self, now: float) -> None:
        """Read the stored entries if they may have changed."""
        (version,) = self.store.kv().get_many([self.store.key("version")])
        if version == self._version and 0 <= now - self._read_at < _REREAD_S:
            return

        table = self.store.entries
        for bucket, value in table.read_buckets().items():
            if value == self._stored_buckets.get(bucket):
                continue
            self._stored_buckets[bucket] = value

            old = self._stored[bucket]
            try:
                new = table.decode(value)
            except BackendRejected as exc:
                logger.error("Stored periodic tasks are unreadable: %s", exc, extra={"action": "beat.invalid"})
                continue
            self._changed.update(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))
            self._stored[bucket] = new

        self._version = version
        self._read_at = now

    def _prune(self) -> None:
        """Forget the runs of entries that were removed from this app's code or disabled there."""
        known = {
            name
            for name, fields in self._declared.items()
            if not isinstance(fields, dict) or fields.get("enabled", True)
        }
        known.update(*self._stored.values())
        records = self.store.runs.read().items()
        ours = (key for key, record in records if record.declared_by == self.store.app_name)
        self.store.runs.update([key for key in ours if entry_name_of(key) not in known], lambda _key, _row: None)
        self._has_pruned = True

    def _expire(self, now: float) -> None:
        """Remove the stored entries that run only once, if that run was sent or left out `beat_keep_finished_s` ago.

        The record of such an entry is removed only by the next call. Another scheduler may be loading the entry just
        now, and would send its run again if it found no record.
        """
        self._expired_at = now
        if removed := [each.key for each in self._expired if self._row_of(each.entry.name) is None]:
            self.store.runs.update(removed, lambda _key, _record: None)
        kept_from = self.store.kept_from(now)
        stored = (each for each in self._active.values() if each.declared_by is None and each.entry.is_single)
        old = (each for each in stored if max(each.cursor, each.since) < kept_from)
        self._expired = [each for each in old if each.next_after(each.cursor) is None]
        if names := [each.entry.name for each in self._expired]:
            self.store.entries.update(names, lambda name, row: None if row == self._row_of(name) else row)
            self.store.announce_change()

    def _row_of(self, name: str) -> StoredEntry | None:
        return self._stored[bucket_of(str(name))].get(name)

    def _activate(self, now: float) -> None:
        """Load the changed entries, and give those with a new schedule their starting point in the store.

        Two apps that declare the same entry may both find its key in the table of runs free. The one that comes second
        leaves the record alone, and its entry stays in `_changed`, so that the next tick loads it under a key of its
        own.
        """
        runs = self._read_changed_runs()
        loaded = {active.key: active for active in self._load_changed(runs)}
        contested_keys: set[str] = set()

        def adopt(key: str, record: RunRecord | None) -> RunRecord | None:
            active = loaded[key]
            if is_foreign(record, active.app_name):  # another app has just taken the key
                contested_keys.add(key)
                return record

            # The predecessor is the record of another app that has sent this entry so far, for example this app under
            # an earlier name. The entry then continues from that record's cursor.
            predecessor = runs.predecessor(active.entry, active.app_name)
            active.cursor = cursor_of(active.entry, predecessor or record, active.fingerprint, active.since, now)
            record = record or RunRecord(active.cursor, active.fingerprint, active.declared_by)
            if predecessor is not None:
                record = replace(record, inherited_cursor=predecessor.cursor)
            return replace(record, cursor=active.cursor, fingerprint=active.fingerprint, declared_by=active.declared_by)

        self.store.runs.update(loaded, adopt)
        for name in self._changed:
            self._active.pop(name, None)
        self._changed = {loaded.pop(key).entry.name for key in contested_keys}

        for active in loaded.values():
            self._active[active.entry.name] = active
            try:
                # An entry is checked at once if its schedule gives no due times, or if its cursor is in the future.
                is_known = active.entry.is_predictable and active.cursor <= now + CLOCK_SKEW_MAX_S
                self._check_at(active, active.next_after(active.cursor) if is_known else now)
            except Exception:  # noqa: BLE001 - a schedule may be user code; the check reports the error
                self._check_at(active, now)

        if self.store.local_file is not None:
            self._entry_locks.keep_only({active.lock for active in self._active.values()})

        # Outdated checks stay in the heap until they are due, so they are dropped once there are many.
        if len(self._checks) > 2 * len(self._active) + _BATCH_MAX:
            self._checks = sorted(check for check in self._checks if self._is_current(check.active))

    def _read_changed_runs(self) -> RunIndex:
        return RunIndex(self.store.runs.read(map(str, self._changed)))

    def _load_changed(self, runs: RunIndex) -> list[_Active]:
        zone = BaseSchedule(app=self.app).tz
        tasks = self.app.tasks
        return [active for name in self._changed if (active := self._load(name, zone, tasks, runs))]

    def _load(self, name: str, app_zone: tzinfo, tasks: Mapping[str, TaskLike], runs: RunIndex) -> _Active | None:
        """Return an enabled, valid entry, or None. An invalid entry is logged."""
        try:
            stored, refusal = self.store.verify(name, self._row_of(name))
            if refusal is not None:
                logger.error("Ignored: %s", with_shown_names(self.app, refusal), extra={"action": "beat.unverified"})
            fields = effective_fields(self._declared.get(name), stored)
            entry = None if fields is None else make_entry(name, fields, tasks, self.app)
            if entry is None or not entry.enabled:
                return None
            # The app's zone is passed in because looking it up for each of many entries is slow.
            uses_app_zone = type(entry.schedule) is crontab and not entry.schedule.has_own_zone
            zone = app_zone if uses_app_zone else getattr(entry.schedule, "tz", app_zone)
            fingerprint = fingerprint_of(entry, zone)
        except Exception as exc:  # noqa: BLE001 - one entry must not stop the others
            text = str(exc) if isinstance(exc, InvalidEntry) else f"periodic task {name!r}: {exc!r}"
            logger.error("Not scheduled: %s", with_shown_names(self.app, text), extra={"action": "beat.invalid"})
            return None

        if entry.task not in tasks:
            text = "Periodic task %r: the task %s is not registered here; it is sent by name"
            logger.warning(text, shown_name(self.app, name), entry.task, extra={"action": "beat.unknown_task"})
        if entry.overlap == "skip" and self.store.local_file is not None:
            text = "Periodic task %r: overlap='skip' has no effect without a state store; set state_backend"
            logger.warning(text, shown_name(self.app, name), extra={"action": "beat.overlap_allowed"})

        since = 0.0 if stored is None else stored.since
        if self._celery_file is not None:
            since = max(since, self._celery_file.last_runs.get((name, entry.task), 0.0))

        app_name = self.store.app_of_runs(stored)
        declared_by = self.store.declared_by(stored)
        needs_lock = self.store.local_file is not None and declared_by is not None
        return _Active(
            entry=entry,
            key=runs.own_key(entry, app_name),
            zone=zone,
            fingerprint=fingerprint,
            declared_by=declared_by,
            app_name=app_name,
            since=since,
            lock=lock_name(self.store, entry, fingerprint) if needs_lock else "",
        )

    def _is_current(self, active: _Active) -> bool:
        return self._active.get(active.entry.name) is active

    def _check_at(self, active: _Active, at: float | None) -> None:
        if at is not None:
            heapq.heappush(self._checks, _Check(at, bucket_of(active.key), next(self._numbers), active))

    # Ticks

    def tick(self, **kwargs: Any) -> float:
        """Send a batch of due entries, and return the seconds until the next tick. Outages are logged, not raised."""
        try:
            now = self.app._celeriac.times.wall()
            if now < self._ticked_at - CLOCK_SKEW_MAX_S:  # the clock was set back, so the planned checks are too late
                self._changed.update(self._active)
            self._ticked_at = now

            self._announce(now)
            self._refresh(now)
            if not 0 <= now - self._expired_at < _REREAD_S:
                self._expire(now)

            if self._checks and self._checks[0].at <= now and not self._send_due(now):
                return _LOCK_RETRY_S
            self._entry_locks.review()
        except SchemaTooNew:  # waiting does not help
            raise
        except (OperationalError, BackendError) as exc:
            self._is_failing = True
            self._report("beat.unavailable", f"Periodic tasks cannot be sent now; trying again: {exc}")
            return self._backoff.next_delay()

        if self._is_failing:
            self._is_failing = False
            self._backoff.reset()

        wait_s = self.next_check_at - self.app._celeriac.times.wall()
        return max(min(wait_s, _POLL_S, self._lease_s / 3, self.max_interval), 0.0)

    @property
    def next_check_at(self) -> float:
        """The POSIX time at which an entry may next be due, as of the last tick, or infinity."""
        return self._checks[0].at if self._checks else inf

    def _announce(self, now: float) -> None:
        """Keep a key alive that says since when schedulers have been able to send. Runs due before that are missed."""
        kv = self.store.kv()
        key = self.store.scheduler_keys()[0]
        age_s = now - self._announced_at
        if not 0 <= age_s <= self._lease_s:
            # This scheduler is new, or has not renewed the key for a whole lease. If the key exists, another one has
            # been running, and may be waiting for the lock of a dead one. The runs of the last two leases are then
            # late, and not missed.
            (since,) = kv.get_many([key])
            self._running_since = now if since is None else min(max(float(since), now - 2 * self._lease_s), now)
        # The key is renewed after a third of its lease, but not during an outage, when this scheduler cannot send.
        if not self._is_failing and not 0 <= age_s < self._lease_s / 3:
            kv.set(key, repr(self._running_since).encode("ascii"), self._lease_s)
            self._announced_at = now

    def _send_due(self, now: float) -> bool:
        """Send one batch under the lock. Return False if another scheduler has the lock."""
        kv = self.store.kv()
        lock = self.store.key("lock")
        if not kv.add_if_absent(lock, self._token, self._lease_s):
            return False

        taken: list[_Check] = []
        try:
            while self._checks and self._checks[0].at <= now and len(taken) < _BATCH_MAX:
                taken.append(heapq.heappop(self._checks))
            plans = self._plan([check.active for check in taken if self._is_current(check.active)], now)
            self._leave_to_others(plans)
            # Sending comes first: a crash before the record repeats runs with the same ids, and loses none.
            self._send(plans)
            self._record(plans, now)
        except BaseException:
            for check in taken:
                heapq.heappush(self._checks, check)
            raise
        finally:
            with suppress(BackendError):  # the lease ends by itself
                kv.compare_and_set(lock, self._token, None, None)

        # Only now do the entries move on. After an error, the same runs are planned again.
        for plan in plans:
            plan.active.cursor = plan.cursor
            self._check_at(plan.active, plan.check_at)
        return True

    def _leave_to_others(self, plans: Sequence[_EntryPlan]) -> None:
        """Leave out the runs that a scheduler with another file sends."""
        for plan in plans:
            active = plan.active
            if plan.runs and active.lock:
                name = shown_name(self.app, active.entry.name)
                plan.runs = self._entry_locks.runs_to_send(active.lock, name, plan.runs, self._running_since)

    def _plan(self, due: Sequence[_Active], now: float) -> list[_EntryPlan]:
        records = self.store.runs.read(active.key for active in due)
        seed = self.store.id_seed()  # not cached, so that schedulers agree again after the store was emptied

        plans = []
        for active in due:
            if is_foreign(records.get(active.key), active.app_name):
                # The store was emptied, and another app has taken the key since. Loading the entry again gives it a key
                # of its own.
                self._changed.add(active.entry.name)
                continue

            recorded = max(active.cursor, records[active.key].cursor) if active.key in records else active.cursor
            active.cursor = recorded if recorded <= now + CLOCK_SKEW_MAX_S else self._rewind(active, recorded, now)

            make_plan = self._plan_times if active.entry.is_predictable else self._ask
            try:
                plans.append(make_plan(active, now, seed))
            except Exception:  # noqa: BLE001 - a schedule may be user code
                text = "Periodic task %r: its schedule raised an error"
                logger.exception(text, shown_name(self.app, active.entry.name), extra={"action": "beat.entry_failed"})
                plans.append(_EntryPlan(active, active.cursor, runs=[], keep_s=0.0, check_at=now + _BROKEN_RETRY_S))

        self._skip_overlapping([plan for plan in plans if plan.runs and plan.active.entry.overlap == "skip"])
        return plans

    def _skip_overlapping(self, plans: Sequence[_EntryPlan]) -> None:
        """Leave out the runs of the entries whose previous run is running, or is waiting to go on."""
        if not plans:
            return
        keys = [overlap_key(self.store, plan.active.entry, plan.active.key) for plan in plans]
        all_keys = [*keys, *map(waiting_key, keys), *map(continued_key, keys)]
        values = dict(zip(all_keys, self.store.kv().get_many(all_keys), strict=True))

        for plan, key in zip(plans, keys, strict=True):
            run_id = self._unfinished_run(key, values)
            if run_id is None:
                continue

            # With missed="all", the missed runs may be sent in several batches. The unfinished run may be from an
            # earlier batch, and must not cause the other missed runs to be left out.
            sends_missed = plan.active.entry.missed == "all"
            kept = [run for run in plan.runs if sends_missed and run.due_at.timestamp() <= self._running_since]
            if kept != plan.runs:
                level = logging.INFO if run_id == plan.active.blocked_by else logging.WARNING
                text = "Periodic task %r is skipped: its run %s has not finished"
                name = shown_name(self.app, plan.active.entry.name)
                logger.log(level, text, name, run_id.decode(), extra={"action": "beat.overlap"})
                plan.runs = kept
                plan.active.blocked_by = run_id

    def _unfinished_run(self, key: str, values: dict[str, bytes | None]) -> bytes | None:
        """Return the id of the run that holds an overlap key, given the stored values of that key and its two others.

        A run is unfinished in three cases, each with its own key: it is running, it waits for a retry or is suspended,
        or it has left its work to a retry or a replacement that has not ended. A key that turns out to be outdated is
        deleted.
        """
        kv = self.store.kv()
        if running := values[key]:
            # The value is the run's id, the copy's id, the round, the retries and the attempt, separated by spaces.
            return running.partition(b" ")[0]

        if waiting := values[waiting_key(key)]:
            if not self._is_revoked(waiting.decode()):
                return waiting
            kv.compare_and_set(waiting_key(key), waiting, None, None)

        if continued := values[continued_key(key)]:
            run = ContinuedRun.decode(continued)
            is_revoked_retry = not run.replaced_id and self._is_revoked(run.id)
            with suppress(BackendError):  # a result store that is down must not stop other entries; the worker decides
                if not is_revoked_retry and self.app._celeriac.result_features.is_unfinished(self.app, run):
                    return run.id.encode()
                kv.compare_and_set(continued_key(key), continued, None, None)
        return None

    def _is_revoked(self, run_id: str) -> bool:
        """Return whether the stored result of a run has the state REVOKED.

        No worker sees a revoked retry before it is due. Until then, the keys of that run still show it as unfinished.
        """
        results = self.app._celeriac.result_consumer
        with suppress(CeleriacError):  # the run then counts as unfinished, at most until its key expires
            return results.shares_results() and results.read_state(run_id) == REVOKED
        return False

    def _rewind(self, active: _Active, recorded: float, now: float) -> float:
        """Return the cursor of an entry whose progress lies in the future, and record it."""
        entry = active.entry
        # The cursor stays in the future if moving it back would repeat runs that were already sent, though early: the
        # one run of a single time or, with missed="all", every run between this clock's time and the recorded one.
        stays = entry.missed == "all" or isinstance(entry.schedule, clocked)
        if not active.has_warned_of_clock:
            active.has_warned_of_clock = True
            warn_of_future_run(shown_name(self.app, entry.name), recorded - now, resumes=not stays)
        if stays:
            return recorded
        cursor = min(active.cursor, now)
        self.store.runs.update([active.key], lambda _key, record: record and replace(record, cursor=cursor))
        return cursor

    def _plan_times(self, active: _Active, now: float, seed: str) -> _EntryPlan:
        """Plan an entry whose schedule gives its due times. The id of each run derives from its due time."""
        entry = active.entry
        deadline_s = active.entry.deadline_s
        if deadline_s is None and isinstance(entry.schedule, crontab) and active.cursor < self._running_since:
            deadline_s = self.app.conf.seconds("beat_cron_starting_deadline")

        plan = plan_ticks(
            active.next_after,
            cursor=active.cursor,
            now=now,
            missed_until=self._running_since,
            missed=entry.missed,
            deadline_s=deadline_s,
        )
        if plan.dropped and not self._is_failing:
            text = "Periodic task %r has missed runs, which are left out according to its policy (missed=%r)"
            logger.warning(text, shown_name(self.app, entry.name), entry.missed, extra={"action": "beat.missed"})

        check_at = active.next_after(plan.cursor)
        # A run can be sent again until the next one replaces it, or for as long as all missed runs are sent.
        catch_up_s = _DAY_S if entry.missed == "all" else 0
        keep_s = inf if check_at is None else 2 * (check_at - plan.cursor) + catch_up_s

        runs = [DueRun(tick_id(seed, active.key, at), moment_at(at, active.zone)) for at in plan.due]
        return _EntryPlan(active, plan.cursor, runs, keep_s, check_at)

    def _ask(self, active: _Active, now: float, seed: str) -> _EntryPlan:
        """Plan an entry whose schedule only answers `is_due`. The id of its run derives from the previous run."""
        is_due, next_s = active.entry.schedule.is_due(datetime.fromtimestamp(active.cursor, active.zone))
        check_at = now + max(self.max_interval if next_s is None else min(next_s, self.max_interval), CHECK_MIN_S)
        if not is_due:
            return _EntryPlan(active, active.cursor, runs=[], keep_s=0.0, check_at=check_at)
        # The schedule has read the clock after `now`, and must not find the same run due again.
        ran_at = self.app._celeriac.times.wall()
        run = DueRun(tick_id(seed, active.key, active.cursor), moment_at(ran_at, active.zone))
        return _EntryPlan(active, ran_at, runs=[run], keep_s=_DAY_S, check_at=check_at)

    def _record(self, plans: Iterable[_EntryPlan], now: float) -> None:
        moved = {plan.active.key: plan for plan in plans if plan.cursor != plan.active.cursor}

        def advance(key: str, record: RunRecord | None) -> RunRecord:
            plan = moved[key]
            record = record or RunRecord(0.0, plan.active.fingerprint, plan.active.declared_by)

            if record.cursor >= plan.cursor:  # this scheduler has lost its lease, and another one was faster
                return record
            if not plan.runs:
                return replace(record, cursor=plan.cursor)

            count = record.count + len(plan.runs)
            task_id = plan.active.entry.task_id or plan.runs[-1].id
            return replace(record, cursor=plan.cursor, count=count, last_run_at=now, last_task_id=task_id)

        if moved:
            self.store.runs.update(moved, advance)

    # Sending

    def _send(self, plans: Sequence[_EntryPlan]) -> None:
        """Publish the runs together. Raises if the broker is unavailable; a run that it rejects is logged."""
        try:
            with self.app._celeriac.batch():
                for plan in plans:
                    self._apply(plan)
        except BrokerRejected:
            # One rejected run fails the whole batch, so each entry is sent again in a batch of its own.
            for plan in plans:
                try:
                    with self.app._celeriac.batch():
                        self._apply(plan)
                except BrokerRejected as exc:
                    text = "Periodic task %r was rejected by the broker: %s"
                    name = shown_name(self.app, plan.active.entry.name)
                    logger.error(text, name, exc, extra={"action": "beat.not_sent"})

        if any(plan.runs for plan in plans):
            self._report.clear("beat.unavailable")

    def _apply(self, plan: _EntryPlan) -> None:
        entry = plan.active.entry
        for run in plan.runs:
            options = tick_options(self.store, entry, plan.active.key, run, plan.keep_s, entry.jitter_s)
            self._send_error = None
            # Through `apply_entry`, which subclasses and monitoring libraries wrap.
            self.apply_entry(self._as_schedule_entry(plan.active, options))
            if self._send_error is not None:
                raise self._send_error

    def apply_async(
        self, entry: ScheduleEntry, producer: Any = None, advance: bool = True, **kwargs: Any
    ) -> AsyncResult[Any] | None:
        """Send an entry's task. Runs are recorded by `tick`, so `advance` has no effect."""
        try:
            return super().apply_async(entry, producer, advance=False)
        except SchedulingError as exc:
            if advance or not isinstance(exc.__cause__, (BrokerUnavailable, BackendUnavailable, SchemaTooNew)):
                raise
            self._send_error = exc.__cause__  # `apply_entry` would only log it, and the run would be lost
            return None

    def _as_schedule_entry(self, active: _Active, options: Mapping[str, Any]) -> Any:
        entry = active.entry
        last_run_at = datetime.fromtimestamp(active.cursor, active.zone)
        call = {"args": entry.args, "kwargs": entry.kwargs, "options": options}
        return self.Entry(entry.name, entry.task, last_run_at, schedule=entry.schedule, app=self.app, **call)

    def close(self) -> None:
        """Stop announcing this scheduler, so that the runs which are due from now on count as missed."""
        if self._announced_at > -inf:
            with suppress(BackendError):  # the key expires by itself
                running, stopped = self.store.scheduler_keys()
                self.store.kv().set(stopped, b"1", LATE_S)
                self.store.kv().delete_many([running])
        self.store.close()

    @property
    def info(self) -> str:
        """Where the state is kept, for the banner."""
        limit = (
            "any number of schedulers may run"
            if self.store.local_file is None
            else "run only one scheduler, except on RabbitMQ"
        )
        return f"  state      {self.store.name}; {limit}"


class EditableSchedule:
    """``scheduler.schedule``, which programs edit in place, as in a receiver of `beat_init`.

    The program gets the mapping `entries`, and may change it or its values at any time. To find those edits, this class
    keeps a copy of the fields as it last saw them, in `_known_fields`. The mapping and its values stay the same objects
    when they are brought up to date.
    """

    def __init__(self) -> None:
        self.entries: dict[str, Any] = {}
        self._known_fields: dict[str, dict[str, Any]] = {}

    def show(self, current: Mapping[str, ScheduleEntry]) -> None:
        """Make `entries` equal the scheduler's. This overwrites the edits that were not taken."""
        for name in self.entries.keys() - current.keys():
            del self.entries[name]
        for name, source in current.items():
            entry = self.entries.setdefault(name, source)
            entry.update(source)
            entry.last_run_at = source.last_run_at
            entry.kwargs = dict(source.kwargs)
            entry.options = dict(source.options)
        self._known_fields = self._read_fields()

    def take_edits(self, declared: Mapping[str, Any]) -> dict[str, Any]:
        """Return the entries that have changed since the last call or `show`, with None for a deleted one.

        They have the form of `beat_schedule`, and keep their other fields from `declared`. A value that is no
        `ScheduleEntry` is returned as it is, and leaves `entries` until the scheduler has accepted it.
        """
        others = {name: value for name, value in self.entries.copy().items() if not isinstance(value, ScheduleEntry)}
        for name in others:
            del self.entries[name]

        before = self._known_fields
        self._known_fields = self._read_fields()

        edits: dict[str, Any] = dict.fromkeys(before.keys() - self._known_fields.keys())
        for name, fields in self._known_fields.items():
            if name not in before:
                edits[name] = fields
            elif fields != before[name]:
                changes = {field: value for field, value in fields.items() if before[name][field] != value}
                edits[name] = {**declared.get(name, {}), **changes}

        return {**edits, **others}

    def _read_fields(self) -> dict[str, dict[str, Any]]:
        return {name: _fields_of(entry) for name, entry in self.entries.copy().items()}


def _fields_of(entry: ScheduleEntry) -> dict[str, Any]:
    return {field: _snapshot(getattr(entry, field)) for field in EDITABLE_FIELDS}


def _snapshot(value: object) -> object:
    """Copy a container that may be edited in place. Any other value is left for the scheduler to validate."""
    return value.copy() if isinstance(value, (list, dict)) else value
