"""The Cassandra result backend: ``cassandra://`` with the ``cassandra_*`` settings, on cassandra-driver.

Celery's table has a row for each state of a task, so no conditional write can protect a SUCCESS, and it has no place
for groups. Results are therefore kept in a table of keys and values beside it, ``TABLE_celeriac``.
"""

from __future__ import annotations

import math
import re
import uuid
from collections.abc import Mapping
from typing import Any

import cassandra  # pyright: ignore[reportMissingImports]
from cassandra import auth  # pyright: ignore[reportMissingImports]
from cassandra.cluster import Cluster  # pyright: ignore[reportMissingImports]
from cassandra.query import SimpleStatement  # pyright: ignore[reportMissingImports]

from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.model.errors import CeleriacError
from celeriac.model.facts import BackendFacts

_TTL_S_MAX = 10 * 365 * 86400
"""Before version 5, Cassandra refuses an expiry after January 2038. A longer lifetime is stored as unlimited."""
_VALUE_BYTES_MAX = 7 * 1024 * 1024
"""A request has at most 16 MiB by default, and values are sent in hexadecimal."""


class CassandraBackend(AtomicKeyValueBackend):
    """Results in an existing keyspace. Every write is a lightweight transaction, as mixing in others is unsafe."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        for name in ("cassandra_keyspace", "cassandra_table"):
            if not re.fullmatch(r"[A-Za-z]\w*", str(options.get(name, "")), re.ASCII):
                raise StoreMisconfigured(f"{name} must be set to a name of letters, digits and underscores")
        self._table = f"{options['cassandra_keyspace']}.{options['cassandra_table']}_celeriac"
        servers, bundle = options.get("cassandra_servers"), options.get("cassandra_secure_bundle_path")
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

    def _member(self, owner: Any, setting: str, default: str = "") -> Any:
        name = self.options.get(setting, default)
        if not hasattr(owner, name):
            raise StoreMisconfigured(f"{setting}: {owner.__name__} has no {name!r}")
        return getattr(owner, name)

    def _connect(self) -> None:
        given = {"connect_timeout": self.timeout_s, "schema_metadata_enabled": False, **self._where}
        if self.options.get("cassandra_auth_provider"):
            provider = self._member(auth, "cassandra_auth_provider")
            given["auth_provider"] = provider(**self.options.get("cassandra_auth_kwargs", {}))
        cluster = Cluster(**{**given, **self.options.get("cassandra_options", {})})
        try:
            self._session = cluster.connect()
            try:
                self._get("celeriac-probe")
            except cassandra.InvalidRequest:
                self._run("CREATE TABLE IF NOT EXISTS {} (id text PRIMARY KEY, value blob, version text)")
        except Exception:
            cluster.shutdown()
            raise

    def _disconnect(self) -> None:
        self._session.cluster.shutdown()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        causes = [exc, *(getattr(exc, "errors", None) or {}).values()]
        wrong = (cassandra.AuthenticationFailed, cassandra.Unauthorized, cassandra.RequestValidationException)
        return StoreMisconfigured if any(isinstance(each, wrong) for each in causes) else StoreUnavailable

    def _run(self, query: str, *values: Any) -> Any:
        level = self._reads if query.startswith("SELECT") else self._writes
        return self._session.execute(SimpleStatement(query.format(self._table), consistency_level=level), values)

    def _get(self, key: str) -> Stored | None:
        row = self._run("SELECT value, version FROM {} WHERE id = %s", key).one()
        return None if row is None else Stored(bytes(row.value), row.version)

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._update(key, lambda _: (value, ttl_s), probably_absent=True)

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        if key.startswith(f"{self.prefix}celery-"):
            ttl_s = self.options.get("cassandra_entry_ttl") or ttl_s
        ttl, new = 0 if ttl_s is None or ttl_s > _TTL_S_MAX else math.ceil(ttl_s) + 1, uuid.uuid4().hex
        # An INSERT would leave a row marker with a lifetime of its own. "IF version = NULL" matches a missing row.
        query = "UPDATE {} USING TTL %s SET value = %s, version = %s WHERE id = %s IF version = %s"
        return bool(self._run(query, ttl, value, new, key, version).was_applied)

    def _delete(self, key: str) -> None:
        self._run("DELETE FROM {} WHERE id = %s IF EXISTS", key)
