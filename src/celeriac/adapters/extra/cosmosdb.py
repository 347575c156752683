"""The Azure Cosmos DB result backend: ``cosmosdbsql://:KEY@host:443``, on azure-cosmos, with Celery's documents."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from azure.core import MatchConditions  # pyright: ignore[reportMissingImports]
from azure.cosmos import CosmosClient, PartitionKey, exceptions  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import netloc, parse_url
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.key_value import KV_PREFIX, AtomicKeyValueBackend, Stored
from celeriac.adapters.base.kv_chords import CHORD_PREFIX
from celeriac.adapters.simple.stored_fields import error_of_status, expiry_fields, stored_of, to_json

_VALUE_BYTES_MAX = 960 * 1024
"""A document has at most 2 MB, and the escapes of JSON can double the size of a value."""
_TTL_S_MAX = 2**31 - 1
_NO_ETAG = '"00000000-0000-0000-0000-000000000000"'
_LAG_PAUSE_S = 0.05


def _id(key: str) -> str:
    # An id is part of a signed URL, in which a percent sign is ambiguous. The base class has percent-encoded the key,
    # so it has no parentheses, and the replacement can be reversed.
    return key.replace("%", "(")


def _document(key: str, value: bytes, ttl_s: float | None) -> dict[str, Any]:
    ttl = -1 if ttl_s is None else min(math.ceil(ttl_s) + 1, _TTL_S_MAX)  # -1 means no expiry
    return {"id": _id(key), "value": to_json(value), "ttl": ttl, **expiry_fields(ttl_s)}


class CosmosBackend(AtomicKeyValueBackend):
    """Results in a container that is partitioned by ``/id``. It and its database are created if necessary."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        parsed = parse_url(url)
        if not (parsed.host and parsed.password):
            raise StoreMisconfigured("result_backend: write cosmosdbsql://:KEY@host:443")

        self._key = parsed.password
        port = parsed.port or 443
        self._endpoint = f"{'https' if port == 443 else 'http'}://{netloc(parsed.host, port)}"
        self._database = options.get("cosmosdbsql_database_name", "celerydb")
        self._name = options.get("cosmosdbsql_collection_name", "celerycol")
        self._consistency = options.get("cosmosdbsql_consistency_level", "Session")
        self._client: Any = None
        self._items: Any = None

        self.facts = BackendFacts(
            "cosmosdb",
            shared=True,
            durability="replicas",
            expires=True,
            pushes=False,
            store_id=f"cosmosdbsql://{parsed.host}:{port}/{self._database}/{self._name}/{self.prefix}",
            value_bytes_max=_VALUE_BYTES_MAX,
        )

    def _connect(self) -> None:
        self._client = CosmosClient(
            self._endpoint,
            self._key,
            consistency_level=self._consistency,
            connection_timeout=math.ceil(self.timeout_s),
            retry_connect=1,
            retry_throttle_total=self.options.get("cosmosdbsql_max_retry_attempts", 9),
            retry_throttle_backoff_max=self.options.get("cosmosdbsql_max_retry_wait_time", 30),
            enable_endpoint_discovery=self._endpoint.startswith("https"),
        )

        # Another process may create the database or the container between the client's check and its request.
        with suppress(exceptions.CosmosResourceExistsError):
            self._client.create_database_if_not_exists(self._database)
        database = self._client.get_database_client(self._database)
        with suppress(exceptions.CosmosResourceExistsError):
            database.create_container_if_not_exists(self._name, PartitionKey("/id"), default_ttl=-1)
        self._items = database.get_container_client(self._name)

    def _disconnect(self) -> None:
        # The client's close() leaves the threads of its health checks running, and it has no public way to stop them.
        with suppress(AttributeError):
            endpoints = self._client.client_connection._global_endpoint_manager  # noqa: SLF001
            endpoints._refresh_thread.join(self.timeout_s)  # noqa: SLF001
            endpoints.executor.shutdown(wait=False)
        self._client.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return error_of_status(getattr(exc, "status_code", None))

    def _get(self, key: str) -> Stored | None:
        # The id is passed twice, because it is also the partition key.
        try:
            return stored_of(self._items.read_item(_id(key), _id(key)), "value", "_etag")
        except exceptions.CosmosResourceNotFoundError:
            return None

    def _get_many(self, keys: Sequence[str]) -> Sequence[Stored | None]:
        # A session sees other clients' writes late, but a chord fails as expired if a slot or a result seems missing.
        chord_prefix = f"{self.prefix}{KV_PREFIX}{CHORD_PREFIX}"
        may_lag = self._consistency != "Strong"
        return [self._get_or_wait(key) if may_lag and key.startswith(chord_prefix) else self._get(key) for key in keys]

    def _get_or_wait(self, key: str) -> Stored | None:
        """Like `_get`, but wait for an item that exists and has not yet reached the replica that is read."""
        deadline = time.monotonic() + self.timeout_s
        while (found := self._get(key)) is None and self._exists(key):
            if time.monotonic() > deadline:
                raise StoreUnavailable(f"Cosmos DB has {key}, but its replicas lag by over {self.timeout_s:g} s")
            time.sleep(_LAG_PAUSE_S)
        return found

    def _exists(self, key: str) -> bool:
        """Ask the primary replica for an item, by a write whose condition never holds."""
        never = {"etag": _NO_ETAG, "match_condition": MatchConditions.IfNotModified}
        try:
            self._items.replace_item(_id(key), {"id": _id(key)}, **never)
        except exceptions.CosmosHttpResponseError as exc:
            if exc.status_code not in {404, 412}:
                raise
            return bool(exc.status_code == 412)
        raise StoreMisconfigured("result_backend: this Cosmos DB ignores the conditions of writes")

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._items.upsert_item(_document(key, value, ttl_s))

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        """Write only if the item still has the ETag `version`, or is absent for None. Return whether it was written."""
        new = _document(key, value, ttl_s)
        try:
            if version is None:
                self._items.create_item(new)
            else:
                self._items.replace_item(_id(key), new, etag=version, match_condition=MatchConditions.IfNotModified)
        except exceptions.CosmosHttpResponseError as exc:
            # 409: the item exists already. 404: it has been deleted. 412: it has been changed.
            if exc.status_code in ({409} if version is None else {404, 412}):
                return False
            raise
        return True

    def _delete(self, key: str) -> None:
        with suppress(exceptions.CosmosResourceNotFoundError):
            self._items.delete_item(_id(key), _id(key))

    def _keys(self, prefix: str) -> Iterable[str]:
        query = "SELECT c.id FROM c WHERE STARTSWITH(c.id, @start)"
        start = {"name": "@start", "value": _id(prefix)}
        found = self._items.query_items(query, parameters=[start], enable_cross_partition_query=True)
        return (each["id"].replace("(", "%") for each in found)
