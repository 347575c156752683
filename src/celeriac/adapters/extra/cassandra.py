"""The Cassandra result backend: ``cassandra://`` with the ``cassandra_*`` settings, on cassandra-driver.

There are two tables. *Celery's table* has a row for each state of a task, so no conditional write can protect a SUCCESS
there, and it has no place for groups, chords or extended fields. Celeriac therefore adds a *table of keys*,
``TABLE_celeriac``, which holds all of these. A result is written there first, with a conditional write that decides
which state is current. That state is then copied to Celery's table, so that Celery can read it.

Celery's workers write only to Celery's table, so a read has to compare the two. Each value in the table of keys has a
*version*, which starts with a time in milliseconds. The copy in Celery's table has the same time as its ``date_done``.
A row with a later time was therefore written by Celery.
"""

from __future__ import annotations

import math
import re
import time
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from typing import Any

import cassandra  # pyright: ignore[reportMissingImports]
from cassandra import auth, policies  # pyright: ignore[reportMissingImports]
from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile  # pyright: ignore[reportMissingImports]
from cassandra.query import SimpleStatement  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Record
from celeriac._core.model.states import FAILURE, READY_STATES, SUCCESS
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.wire.records import COMPRESSED_MARK, SAVED_GROUP, decompress_record, join_fields
from celeriac._core.wire.serialization.registry import find_serializer
from celeriac._core.wire.serialization.serializers import JSON
from celeriac.adapters.base.errors import StoreDenied, StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.base.records import record_of

_EXPIRES_AT_MAX = datetime(2038, 1, 1, tzinfo=timezone.utc).timestamp()
"""By default, Cassandra refuses an expiry after 19 January 2038. The days before that allow for its clock."""
_AMAZON_KEYSPACES = re.compile(r"(^|\.)cassandra(-fips)?\.[\w.-]+\.(amazonaws\.com(\.cn)?|api\.aws)$")
_TTL_PROPERTY = "CUSTOM_PROPERTIES = {{'ttl': {{'status': 'enabled'}}}}"
"""Amazon Keyspaces refuses ``USING TTL`` on a table without this property, and Cassandra refuses the property."""
_VALUE_BYTES_MAX = 7 * 1024 * 1024
"""A request has at most 16 MiB by default, and values are sent in hexadecimal."""
_RECONNECT_S = 1.0
"""The driver's own pause between attempts doubles up to ten minutes, during which every request fails."""
_ROUTING_OPTIONS = frozenset({"execution_profiles", "load_balancing_policy", "default_retry_policy"})
"""The options that the driver refuses beside our execution profile."""
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_BLOBS = ("result", "traceback", "children")
_KEYS_TABLE = "{keys} (id text PRIMARY KEY, value blob, version text)"
_TASKS_TABLE = (
    "{tasks} (task_id text, status text, result blob, date_done timestamp, traceback blob, children blob, "
    "PRIMARY KEY ((task_id), date_done)) WITH CLUSTERING ORDER BY (date_done DESC)"
)


def _tables(hosts: Sequence[object]) -> tuple[str, str]:
    """Return the definitions of the two tables, for the servers with these names."""
    if any(_AMAZON_KEYSPACES.search(str(host)) for host in hosts):
        return f"{_KEYS_TABLE} WITH {_TTL_PROPERTY}", f"{_TASKS_TABLE} AND {_TTL_PROPERTY}"
    return _KEYS_TABLE, _TASKS_TABLE


def _ttl(ttl_s: float | None) -> int:
    """Return the value for ``USING TTL``. It is 0, for no expiry, also if the server would refuse the date."""
    if ttl_s is None or time.time() + ttl_s > _EXPIRES_AT_MAX:
        return 0
    return math.ceil(ttl_s) + 1


def _done_at(row: Any) -> datetime:
    done_at: datetime = row.date_done
    return done_at.replace(tzinfo=timezone.utc)


def _row_ms(row: Any) -> int:
    return round((_done_at(row) - _EPOCH) / timedelta(milliseconds=1))


def _version_ms(version: str | None) -> int:
    """Return the POSIX milliseconds in a version such as ``1767225600000-<random hex>``, or 0 without one."""
    return int(version.partition("-")[0]) if version else 0


class CassandraBackend(AtomicKeyValueBackend):
    """Results in an existing keyspace.

    The table of keys is written only with conditional writes (lightweight transactions), also where there is no
    condition to check. In Cassandra, it is unsafe to mix them with plain writes to the same row.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        for name in ("cassandra_keyspace", "cassandra_table"):
            if not re.fullmatch(r"[A-Za-z]\w*", str(options.get(name, "")), re.ASCII):
                raise StoreMisconfigured(f"{name} must be set to a name of letters, digits and underscores")
        self._table = f"{options['cassandra_keyspace']}.{options['cassandra_table']}"
        self._serializer = find_serializer(self.formats.written) or JSON

        servers = options.get("cassandra_servers")
        bundle = options.get("cassandra_secure_bundle_path")
        if bool(servers) == bool(bundle):
            raise StoreMisconfigured("set either cassandra_servers or cassandra_secure_bundle_path")
        self._where: dict[str, Any] = {"cloud": {"secure_connect_bundle": bundle}}
        if servers:
            hosts = [servers] if isinstance(servers, str) else list(servers)
            self._where = {"contact_points": hosts, "port": int(options.get("cassandra_port", 9042))}

        self._reads = self._member(cassandra.ConsistencyLevel, "cassandra_read_consistency", "LOCAL_QUORUM")
        self._writes = self._member(cassandra.ConsistencyLevel, "cassandra_write_consistency", "LOCAL_QUORUM")
        self._session: Any = None

        self.facts = BackendFacts(
            "cassandra",
            shared=True,
            durability="process",
            expires=True,
            pushes=False,
            store_id=f"cassandra://{servers or bundle}/{self._table}/{self.prefix}",
            value_bytes_max=_VALUE_BYTES_MAX,
        )

    def _member(self, namespace: Any, setting: str, default: str = "") -> Any:
        """Return the attribute of the driver's class or module `namespace` whose name is the value of a setting."""
        name = self.options.get(setting, default)
        if not hasattr(namespace, name):
            raise StoreMisconfigured(f"{setting}: {namespace.__name__} has no {name!r}")
        return getattr(namespace, name)

    def _connect(self) -> None:
        given = {"connect_timeout": self.timeout_s, "schema_metadata_enabled": False, **self._where}
        given["reconnection_policy"] = policies.ConstantReconnectionPolicy(_RECONNECT_S, max_attempts=None)
        own = self.options.get("cassandra_options", {})
        if _ROUTING_OPTIONS.isdisjoint(own):  # this is the driver's default, but it warns unless that is named
            routing = policies.TokenAwarePolicy(policies.DCAwareRoundRobinPolicy())
            given["execution_profiles"] = {EXEC_PROFILE_DEFAULT: ExecutionProfile(routing)}

        if self.options.get("cassandra_auth_provider"):
            provider = self._member(auth, "cassandra_auth_provider")
            given["auth_provider"] = provider(**self.options.get("cassandra_auth_kwargs", {}))

        cluster = Cluster(**{**given, **own})
        try:
            self._session = cluster.connect()
            try:
                # These reads fail if one of the two tables is missing.
                self._get("celeriac-probe")
                self._last_row("celeriac-probe")
            except cassandra.InvalidRequest:
                for table in _tables(self._where.get("contact_points", ())):
                    self._run(f"CREATE TABLE IF NOT EXISTS {table}")
        except Exception:
            cluster.shutdown()
            raise

    def _disconnect(self) -> None:
        self._session.cluster.shutdown()

    def notices(self) -> Sequence[str]:
        """Return a warning if the only server confirms writes that it would lose in a crash."""
        sync = None
        # The table is missing before Cassandra 4, and needs a permission.
        with suppress(CeleriacError), self._calling():
            if len(self._session.cluster.metadata.all_hosts()) == 1:
                sync = self._run("SELECT value FROM system_views.settings WHERE name = 'commitlog_sync'").one()
        if sync is None or sync.value != "periodic":
            return ()
        notice = (
            "the only Cassandra server has commitlog_sync periodic: its latest results can be lost when it dies; "
            "set commitlog_sync batch, or add replicas"
        )
        return [notice]

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        causes = [exc, *(getattr(exc, "errors", None) or {}).values()]
        if any(isinstance(each, cassandra.Unauthorized) for each in causes):
            return StoreDenied

        wrong = (cassandra.AuthenticationFailed, cassandra.RequestValidationException)
        return StoreMisconfigured if any(isinstance(each, wrong) for each in causes) else StoreUnavailable

    def _run(self, query: str, *values: Any) -> Any:
        """Run a query, in which ``{tasks}`` stands for Celery's table and ``{keys}`` for the table of keys."""
        level = self._reads if query.startswith("SELECT") else self._writes
        query = query.format(tasks=self._table, keys=f"{self._table}_celeriac")
        return self._session.execute(SimpleStatement(query, consistency_level=level), values)

    # ---------------------------------------------------------------- Celery's table

    def _last_row(self, task_id: str) -> Any:
        if task_id.startswith(SAVED_GROUP):
            return None
        query = "SELECT status, result, date_done, traceback, children FROM {tasks} WHERE task_id = %s LIMIT 1"
        return self._run(query, task_id).one()

    def _write(self, record: Record) -> None:
        """Write a record to the table of keys, and then copy the task's current state to Celery's table."""
        with self._calling():
            last = self._last_row(record.id)
            if last is not None and last.status == SUCCESS:
                return

            super()._write(record)
            if record.id.startswith(SAVED_GROUP):
                return

            # Copy the state that won. This also completes an earlier write that was interrupted here.
            query = "SELECT value, version, TTL(version) AS ttl FROM {keys} WHERE id = %s"
            current = self._run(query, self._record_key(record.id)).one()
            if current is None:
                return

            record = record_of(record.id, bytes(current.value), self.formats)
            at_ms = _version_ms(current.version)
            query = (
                "INSERT INTO {tasks} (task_id, status, result, traceback, children, date_done) "
                "VALUES (%s, %s, %s, %s, %s, %s) USING TTL %s"
            )
            ttl = 0 if current.ttl is None else max(1, current.ttl)  # 0 means no expiry
            self._run(query, record.id, record.state, *self._blobs(record), at_ms, ttl)

            if last is not None:
                # Leave only the new row. An older one would become the current state again if it expired later. And the
                # row that was the last may have a later time than the new one, if its writer's clock is ahead of ours.
                self._run("DELETE FROM {tasks} WHERE task_id = %s AND date_done < %s", record.id, at_ms)
                if _row_ms(last) > at_ms:
                    self._run("DELETE FROM {tasks} WHERE task_id = %s AND date_done = %s", record.id, _row_ms(last))

    def _loads(self, data: bytes) -> Any:
        return self._serializer.loads(decompress_record(data) if data.startswith(COMPRESSED_MARK) else data)

    def _blobs(self, record: Record) -> list[bytes]:
        """Return the serialized columns. Celery reads None for a record of another serializer."""
        with suppress(CeleriacError, AttributeError):
            if record.content_type == self._serializer.content_type:
                meta = self._loads(record.payload)
                return [self._serializer.dumps(meta.get(name)) for name in _BLOBS]
        return [self._serializer.dumps(None)] * len(_BLOBS)

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the records in the order of `ids`, with None for unknown or expired ones."""
        with self._calling():
            return [self._read(task_id) for task_id in ids]

    def _read(self, task_id: str) -> Record | None:
        """Return the current state of a task, of which each of the two tables may have one.

        Celeriac's own value applies if it is a SUCCESS or if Celery's table has no row. It also applies if that row is
        neither a SUCCESS nor newer than the value. Otherwise the record is built from the row.
        """
        # In this order, a row that Celeriac has copied is never newer than the value that is read.
        row = self._last_row(task_id)
        stored = self._get(self._record_key(task_id))
        own = self._record(task_id, stored)
        if row is None or (own is not None and own.state == SUCCESS):
            return own
        if stored is not None and row.status != SUCCESS and _row_ms(row) <= _version_ms(stored.version):
            return own

        try:
            meta = {"status": row.status} | {name: self._loads(bytes(getattr(row, name) or b"")) for name in _BLOBS}
            meta |= {"task_id": task_id, "date_done": _done_at(row).isoformat() if row.status in READY_STATES else None}
            return join_fields(task_id, row.status, meta, self._serializer)
        except CeleriacError:
            return Record(task_id, FAILURE, b"")  # decoding it reports the problem, so that callers stop waiting

    def forget(self, ids: Sequence[str]) -> None:
        """Delete records; unknown ids are ignored."""
        with self._calling():
            for task_id in ids:
                self._run("DELETE FROM {tasks} WHERE task_id = %s", task_id)
        super().forget(ids)

    # ---------------------------------------------------------------- keys

    def _get(self, key: str) -> Stored | None:
        row = self._run("SELECT value, version FROM {keys} WHERE id = %s", key).one()
        return None if row is None else Stored(bytes(row.value), row.version)

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._update(key, lambda _: (value, ttl_s), probably_absent=True)

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        # Celery's setting applies to results and groups, whose keys start with "celery-", and not to Celeriac's own
        # keys.
        if key.startswith(f"{self.prefix}celery-"):
            ttl_s = self.options.get("cassandra_entry_ttl") or ttl_s
        new = f"{max(time.time_ns() // 10**6, _version_ms(version) + 1)}-{uuid.uuid4().hex}"
        # An INSERT would leave a row marker with a lifetime of its own. "IF version = NULL" matches a missing row.
        query = "UPDATE {keys} USING TTL %s SET value = %s, version = %s WHERE id = %s IF version = %s"
        return bool(self._run(query, _ttl(ttl_s), value, new, key, version).was_applied)

    def _delete(self, key: str) -> None:
        self._run("DELETE FROM {keys} WHERE id = %s IF EXISTS", key)
