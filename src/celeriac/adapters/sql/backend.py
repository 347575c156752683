"""The result backend in a SQL database: ``db+postgresql://``, ``db+mysql://``, ``db+sqlite://``, ``db+oracle://``."""

from __future__ import annotations

import math
import pkgutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any, TypeVar

from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.base.kv import check_entry, check_key, check_swap, check_ttl
from celeriac.adapters.base.versions import StoreTooNew
from celeriac.adapters.sql import chords, kv, schema, sorted_keys
from celeriac.adapters.sql.database import BATCH_ROWS, BulkInsert, Database
from celeriac.adapters.sql.deadlines import Timeout
from celeriac.adapters.sql.dialects import ORACLE, POSTGRESQL, STALL_S
from celeriac.adapters.sql.listener import Listener
from celeriac.adapters.sql.results import Results, result_channel
from celeriac.adapters.sql.watch import SqlWatch
from celeriac.model.chords import ChordFailures, ChordHeader, CompletedHeader, HeaderResult
from celeriac.model.facts import BackendFacts
from celeriac.model.ids import random_id
from celeriac.model.message import Record
from celeriac.model.ports import KeyRange, ResultWatch
from celeriac.model.ports._facade import _FacadeStateBackend
from celeriac.model.states import READY_STATES
from celeriac.system.fork import after_fork_each

T = TypeVar("T")

_CLEAN_EACH_S = 60.0
_READ_MIN_S = 1.0
"""The time that a read gets even if the wait that it belongs to has less left."""


def backend_database(url: str, options: Mapping[str, Any]) -> tuple[Database, dict[str, Any]]:
    """Return the unopened database of a result backend, and its options with the ``database_*`` settings applied."""
    if url.lower() in {"db", "database", "db://", "database://"}:
        url = options.get("database_url") or ""
        if not url:
            raise StoreMisconfigured("result_backend names no database; write db+URL, or set database_url")
    callback = options.get("database_engine_callback")
    try:
        callback = pkgutil.resolve_name(callback) if isinstance(callback, str) else callback
    except (ImportError, AttributeError, ValueError) as exc:
        raise StoreMisconfigured(f"database_engine_callback: cannot import {callback!r}: {exc}") from exc
    if callback is not None and not callable(callback):
        raise StoreMisconfigured(f"database_engine_callback={callback!r} must be a function or its dotted path")
    engine_options = {**(options.get("database_engine_options") or {}), **(options.get("engine_options") or {})}
    merged = {**options, "database_engine_callback": callback, "engine_options": engine_options}
    return Database(url, merged), merged


class SqlBackend(_FacadeStateBackend):
    """The SQL result backend. Implements `Backend`, `SupportsWait`, `ChordStore`, `AtomicKvStore` and `SortedStore`.

    Args:
        url: A SQLAlchemy URL, optionally after ``db+``.
        options: The ``database_*`` settings, and the options of `Database`, `Results` and `Listener`. With
            ``has_results`` off, it is only a state store and does without Celery's tables.
    """

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self.database, options = backend_database(url, options)
        self.results = Results(self.database, options)
        self._may_create = options.get("create_tables", True)
        self._has_results = options.get("has_results", True)
        unversioned = self.results.tables if self._has_results else ()
        self.sql_tables = schema.Tables(self.database, self._may_create, (schema.RESULTS, schema.HISTORY), unversioned)
        self._listener = Listener(self.database, lambda: result_channel(self.address), options)
        self._clean_at = -math.inf
        self._failing: tuple[float, float] | None = None
        """When the reads of waiting callers began to fail, and when the last one did."""
        self._insert_sorted: BulkInsert | None = None
        self.renew_address()
        _backends.add(self)
        self._facts = BackendFacts(
            name=self.database.family,
            is_default_state=True,
            shared=self.database.is_shared,
            durability="power" if self.database.is_shared else "none",
            expires=True,
            pushes=self._listener.is_possible,
            store_id=self.database.store_id,
        )

    @property
    def facts(self) -> BackendFacts:
        """The capabilities of this backend."""
        return self._facts

    @property
    def address(self) -> str:
        """The `reply_to` value with which this process is notified of results. It differs in a forked child."""
        return self._address

    def renew_address(self) -> None:
        """Choose a new address."""
        self._address = random_id()

    def migrate_schema(self, *, may_upgrade: bool, is_dry_run: bool) -> Sequence[str]:
        """Create or upgrade the tables, and return the statements."""
        return self.sql_tables.migrate(may_upgrade=may_upgrade, is_dry_run=is_dry_run)

    def open(self) -> None:
        """Connect, and create the tables that are missing. Idempotent."""
        self.database.open(self._prepare)

    def _prepare(self) -> None:
        if self._has_results:
            self.results.prepare()
        try:
            self._own(schema.RESULTS)
        except STORE_ERRORS as exc:  # plain tasks need none of our own tables, and whatever does gets the error
            if isinstance(exc, (StoreTooNew, schema.UnreleasedSchema)):
                raise

    def close(self) -> None:
        """Close all connections. Idempotent."""
        self.database.close()
        self._listener.close()

    def write(self, records: Sequence[Record]) -> None:
        """Store records. The last record of an id wins, but a SUCCESS is never replaced."""
        db = self.database
        self.sql_tables.notice_upgrade()
        try:
            (db.execute if db.family == POSTGRESQL else db.write)(self.results.write, records)
        except StoreRejected as exc:
            if len(records) == 1:
                self.results.record_rejection(records, exc)
            raise
        self.results.clean_if_due()

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the records in the order of `ids`, with None for unknown or expired ones."""
        return self.database.read(self.results.read, ids, timeout=self.database.fixed_timeout)

    def _read_while_waiting(self, ids: Sequence[str], left_s: float) -> Sequence[Record | None] | None:
        """Read within the time that a wait has left. Return None during an outage, until it has lasted `STALL_S`."""
        db = self.database
        began_at = time.monotonic()
        try:
            timeout = Timeout(min(db.fixed_timeout.first_s, max(left_s, _READ_MIN_S)))
            records = db.read(self.results.read, ids, timeout=timeout)
        except StoreUnavailable:
            db.check_open()
            first_at, last_at = self._failing or (began_at, began_at)
            self._failing = first_at, last_at = first_at if began_at - last_at < STALL_S else began_at, time.monotonic()
            if last_at - first_at > STALL_S:
                raise
            return None
        self._failing = None
        return records

    def forget(self, ids: Sequence[str]) -> None:
        """Delete records; unknown ids are ignored."""
        self.database.write(self.results.forget, ids)

    def wait(self, ids: Sequence[str], wait_s: float, final: bool = False) -> Sequence[Record]:
        """Block until one of `ids` has a record (with `final`, in a ready state). Return nothing after about `wait_s`."""
        deadline = time.monotonic() + wait_s
        with closing(self.watch()) as watch:
            watch.add(ids)
            while True:
                found = watch.wait(deadline - time.monotonic())
                found = [record for record in found if not final or record.state in READY_STATES]
                if found or time.monotonic() >= deadline:
                    return found

    def watch(self) -> ResultWatch:
        """Return a new watch, a long-lived wait for many results."""
        self.database.check_open()
        return SqlWatch(self._read_while_waiting, self._listener)

    def _own(self, component: schema.Component = schema.RESULTS) -> Database:
        """Return the database, after making sure that it has the tables of `component`."""
        self.sql_tables.require(component, self.database.fixed_timeout)
        return self.database

    def _write(self, body: Callable[..., T], *args: Any, is_one_statement: bool = False) -> T:
        """Run a transaction on keys or chords. Once a minute, also delete a batch of those that have expired."""
        run = self._own().execute if is_one_statement else self._own().write
        result = run(body, *args, timeout=self.database.fixed_timeout)
        now = time.monotonic()
        if now >= self._clean_at:
            self._clean_at = now + _CLEAN_EACH_S
            with suppress(*STORE_ERRORS):  # the caller's own work has succeeded, and the rows can wait
                if BATCH_ROWS in map(self.database.write, (kv.delete_expired, chords.delete_expired)):
                    self._clean_at = now
        return result

    # ---------------------------------------------------------------- ChordStore

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the sizes of these chords."""
        self._write(chords.register_chords, headers)

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Add one task to the header of a chord."""
        self._write(chords.add_header_task, group_id, task_id, expires_s)

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Count a header result. Return all header results if this task completed the chord, else None."""
        found = self._write(chords.add_result, part)
        return self.database.read(chords.read_results, part.group_id) if found is True else found or None

    def add_results(self, parts: Sequence[HeaderResult]) -> Sequence[str]:
        """Count header results of one chord. Return the ids of those that would complete it, without counting them."""
        return self._write(chords.add_results, parts)

    def withdraw_failures(
        self, group_id: str, tasks: Mapping[str, int | None], dry_run: bool = False
    ) -> ChordFailures | None:
        """Make a chord wait again for these failed tasks, and return its earlier state."""
        return self._write(chords.withdraw_failures, group_id, [*tasks], dry_run)

    # ---------------------------------------------------------------- SortedStore

    def prepare_history(self) -> BulkInsert:
        """Check or create the table of the task history, and return the statement that fills it."""
        self._own(schema.HISTORY)
        if self._insert_sorted is None:
            self._insert_sorted = BulkInsert(self.database.family, schema.task_history, ("name", "data"))
        return self._insert_sorted

    def write_sorted(self, entries: Mapping[bytes, bytes], delete: Sequence[bytes] = ()) -> None:
        """Add or replace `entries` and delete the keys in `delete`, in one transaction."""
        self.database.write(sorted_keys.write, self.prepare_history(), entries, delete)

    def read_sorted(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        self.prepare_history()
        return self.database.read(sorted_keys.read, keys)

    def scan_sorted(self, span: KeyRange, limit: int, reverse: bool = False) -> Sequence[bytes]:
        """Return up to `limit` keys from the start of a range or, with `reverse`, from its end."""
        self.prepare_history()
        return self.database.read(sorted_keys.scan, span, limit, reverse)

    # ---------------------------------------------------------------- AtomicKvStore

    def get_many(self, keys: Sequence[str]) -> Sequence[bytes | None]:
        """Return the values in the order of `keys`, with None for missing keys."""
        return self._own().read(kv.get_many, keys, timeout=self.database.fixed_timeout)

    def set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        """Set the value and lifetime of `key`, replacing any existing ones."""
        check_entry(key, value, ttl_s)
        self._write(kv.set_value, key, value, ttl_s)

    def delete_many(self, keys: Sequence[str]) -> None:
        """Delete `keys`."""
        self._own().write(kv.delete_many, keys)

    def scan(self, prefix: str) -> Iterator[str]:
        """Yield the keys that start with `prefix`, in order, reading them in batches."""
        last: str | None = None
        while True:
            keys = self._own().read(kv.scan_after, prefix, last)
            yield from keys
            if len(keys) < BATCH_ROWS:
                return
            last = keys[-1]

    def add_if_absent(self, key: str, value: bytes, ttl_s: float | None) -> bool:
        """Set `key` unless it exists, and return whether it was set."""
        check_entry(key, value, ttl_s)
        return self.compare_and_set(key, None, value, ttl_s)

    def incr(self, key: str, by: int, ttl_s: float | None) -> int:
        """Add `by` to the counter at `key` and return the new value. Only the first increment sets the lifetime."""
        check_key(key)
        check_ttl(key, ttl_s)
        return self._write(kv.incr, key, by, ttl_s)

    def compare_and_set(self, key: str, old: bytes | None, new: bytes | None, ttl_s: float | None) -> bool:
        """Set `key` to `new` if its value is `old`, and return whether it was. None means a missing key."""
        check_swap(key, new, ttl_s)
        family = self.database.family
        if old is not None and new is not None and family != ORACLE:  # Oracle cannot compare large values
            return self._write(kv.replace_value, key, old, new, ttl_s, is_one_statement=True)
        if old is None and new is not None and ttl_s is not None and family == POSTGRESQL:
            return self._write(kv.add_on_postgresql, key, new, ttl_s, is_one_statement=True)
        return self._write(kv.compare_and_set, key, old, new, ttl_s)


_backends = after_fork_each(SqlBackend.renew_address)
