"""The Couchbase result backend: ``couchbase://user:password@host/BUCKET``, with Celery's documents."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any

from couchbase import exceptions  # pyright: ignore[reportMissingImports]
from couchbase.auth import PasswordAuthenticator  # pyright: ignore[reportMissingImports]
from couchbase.cluster import Cluster  # pyright: ignore[reportMissingImports]
from couchbase.options import ClusterOptions  # pyright: ignore[reportMissingImports]

from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.base.options import refuse_tls_options
from celeriac.adapters.base.stored_fields import from_json, to_json
from celeriac.model.errors import CeleriacError
from celeriac.model.facts import BackendFacts
from celeriac.model.urls import parse_url

_VALUE_BYTES_MAX = 9 * 1024 * 1024
"""A document has at most 20 MiB, and the escapes of JSON can double the size of a value."""
_TTL_S_MAX = 10 * 365 * 86400
_CONSOLE_PORT = 8091
"""Celery's default port. The client connects to the data port instead."""


def _expiry(ttl_s: float | None) -> dict[str, timedelta]:
    return {} if ttl_s is None or ttl_s > _TTL_S_MAX else {"expiry": timedelta(seconds=math.ceil(ttl_s) + 1)}


class CouchbaseBackend(AtomicKeyValueBackend):
    """Results in the default collection of an existing bucket."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        parsed = parse_url(url)
        given = options.get("couchbase_backend_settings", {})
        refuse_tls_options("", given, "Couchbase", "connect through a tunnel")
        host = parsed.host or given.get("host", "localhost")
        port = int(parsed.port or given.get("port", _CONSOLE_PORT))
        self._address = f"couchbase://{host}" + ("" if port == _CONSOLE_PORT else f":{port}")
        self._bucket = parsed.path.strip("/") or given.get("bucket", "default")
        self._login = (parsed.user or given.get("username"), parsed.password or given.get("password"))
        if not all(self._login):
            raise StoreMisconfigured("result_backend: write couchbase://user:password@host/bucket")
        self._cluster: Any = None
        self._documents: Any = None
        self.facts = BackendFacts(
            "couchbase",
            shared=True,
            durability="none",
            expires=True,
            pushes=False,
            store_id=f"{self._address}/{self._bucket}/{self.prefix}",
            value_bytes_max=_VALUE_BYTES_MAX,
        )

    def _connect(self) -> None:
        limit = timedelta(seconds=self.timeout_s)
        self._cluster = Cluster(
            self._address, ClusterOptions(PasswordAuthenticator(*self._login), bootstrap_timeout=limit)
        )
        self._documents = self._cluster.bucket(self._bucket).default_collection()
        self._get("celeriac-probe")

    def _disconnect(self) -> None:
        self._cluster.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        wrong = (exceptions.AuthenticationException, exceptions.BucketNotFoundException)
        return StoreMisconfigured if isinstance(exc, wrong) else StoreUnavailable

    def _get(self, key: str) -> Stored | None:
        try:
            found = self._documents.get(key)
        except exceptions.DocumentNotFoundException:
            return None
        return Stored(from_json(found.value), found.cas)

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._documents.upsert(key, to_json(value), **_expiry(ttl_s))

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        with suppress(
            exceptions.DocumentExistsException, exceptions.CasMismatchException, exceptions.DocumentNotFoundException
        ):
            if version is None:
                self._documents.insert(key, to_json(value), **_expiry(ttl_s))
            else:
                self._documents.replace(key, to_json(value), cas=version, **_expiry(ttl_s))
            return True
        return False

    def _delete(self, key: str) -> None:
        with suppress(exceptions.DocumentNotFoundException):
            self._documents.remove(key)
