"""The MongoDB result backend: ``mongodb://host/database``, with Celery's collections."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timezone
from typing import Any

import pymongo  # pyright: ignore[reportMissingImports]
from bson import ObjectId  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Record
from celeriac._core.model.states import SUCCESS
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_url
from celeriac._core.wire.records import SAVED_GROUP
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.base.records import value_of
from celeriac.adapters.extra.mongodb.client import (
    BULK_S,
    VALUE_BYTES_MAX,
    classify,
    connect,
    disconnect,
    hosts_of,
    journaled,
    open_collection,
    tls_arguments,
)
from celeriac.adapters.extra.mongodb.documents import expiry, to_document, to_record
from celeriac.adapters.extra.mongodb.indexes import Index, IndexBuilder

_DUPLICATE_KEY = 11000


class MongoBackend(AtomicKeyValueBackend):
    """Results and groups in Celery's two collections, and chords and other keys in ``celeriac_kv``."""

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        if not isinstance(options.get("mongodb_backend_settings", {}), Mapping):
            raise StoreMisconfigured("mongodb_backend_settings must be a dictionary")

        given = dict(options.get("mongodb_backend_settings", {}))
        self._database = given.pop("database", None) or parse_url(url).path or "celery"
        tasks = given.pop("taskmeta_collection", "celery_taskmeta")
        self._names = tasks, given.pop("groupmeta_collection", "celery_groupmeta"), "celeriac_kv"

        renamed = {"user": "username", "mongo_host": "host", "max_pool_size": "maxPoolSize"}
        arguments: dict[str, Any] = tls_arguments(url, options) | given.pop("options", {}) | given
        self._arguments = {renamed.get(name, name): value for name, value in arguments.items()}

        self._client: Any = None
        self._tasks: Any = None
        self._groups: Any = None
        self._kv: Any = None
        self._indexes = IndexBuilder()
        self.facts = BackendFacts(
            "mongodb",
            shared=True,
            durability="power",
            expires=True,
            pushes=False,
            store_id=f"mongodb://{hosts_of(url)}/{self._database}/{tasks}",
            value_bytes_max=VALUE_BYTES_MAX,
            reads_on_any_thread=True,
        )

    def _connect(self) -> None:
        self._client = connect(self.url, self.timeout_s, self._arguments)
        try:
            collections = [journaled(open_collection(self._client, self._database, name)) for name in self._names]
            self._tasks, self._groups, self._kv = collections
            self._indexes.start([Index(each, [("expires_at", 1)], {"expireAfterSeconds": 0}) for each in collections])
        except Exception:
            self._disconnect()
            raise

    def _disconnect(self) -> None:
        disconnect(self._client)

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return classify(exc)

    def notices(self) -> Sequence[str]:
        """Return a warning if an index for expiry is missing."""
        return self._indexes.notices("expired results stay until the task celery.backend_cleanup deletes them")

    # ---------------------------------------------------------------- records

    def write(self, records: Sequence[Record]) -> None:
        """Store records, usually with one request. The last record of an id wins, but a SUCCESS is never replaced."""
        documents: dict[str, dict[str, Any]] = {}
        for record in records:
            value = value_of(record, self.formats)
            # Repeated ids, saved groups and oversized values are handled by `_write`, one record at a time.
            if record.id in documents or record.id.startswith(SAVED_GROUP) or len(value) > VALUE_BYTES_MAX:
                super().write(records)
                return
            documents[record.id] = to_document(record, value, self.formats)
        self._write_tasks(list(documents.values()))

    def _write(self, record: Record) -> None:
        value = value_of(record, self.formats)
        self._check_size(f"the result of {record.id}", value)
        document = to_document(record, value, self.formats)
        if record.id.startswith(SAVED_GROUP):
            with self._calling():
                self._groups.replace_one({"_id": document["_id"]}, document, upsert=True)
        else:
            self._write_tasks([document])

    def _write_tasks(self, documents: Sequence[Mapping[str, Any]]) -> None:
        """Insert documents. Where an id exists, replace that document unless it is a SUCCESS that has not expired."""
        with self._calling():
            try:
                if documents:
                    self._tasks.insert_many(documents, ordered=False)
            except pymongo.errors.BulkWriteError as exc:
                errors = exc.details["writeErrors"]
                if exc.details.get("writeConcernErrors") or any(each["code"] != _DUPLICATE_KEY for each in errors):
                    raise
                may_change = {"$or": [{"status": {"$ne": SUCCESS}}, {"expires_at": {"$lte": _now()}}]}
                existing = [documents[each["index"]] for each in errors]
                self._tasks.bulk_write([pymongo.ReplaceOne({"_id": doc["_id"], **may_change}, doc) for doc in existing])

    def _locate(self, ids: Sequence[str]) -> Iterable[tuple[Any, str, dict[str, Any]]]:
        """Yield what is needed to find `ids`: once for the tasks among them, and once for the saved groups.

        Each item is the collection, a prefix and a filter. The record id of a saved group starts with `SAVED_GROUP`,
        which the ``_id`` of its document lacks. For tasks, the prefix is empty.
        """
        for collection, prefix in ((self._tasks, ""), (self._groups, SAVED_GROUP)):
            if keys := [each.removeprefix(prefix) for each in ids if each.startswith(SAVED_GROUP) == bool(prefix)]:
                yield collection, prefix, {"_id": {"$in": keys}}

    def read(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the records in the order of `ids`, with None for unknown or expired ones."""
        with self._calling():
            # The server deletes expired documents only once per minute, so the filter has to leave them out.
            live = {"expires_at": {"$not": {"$lte": _now()}}}
            found = {
                prefix + document["_id"]: document
                for collection, prefix, wanted in self._locate(ids)
                for document in collection.find(wanted | live)
            }
        return [to_record(each, found[each], self.formats) if each in found else None for each in ids]

    def forget(self, ids: Sequence[str]) -> None:
        """Delete records; unknown ids are ignored."""
        with self._calling():
            for collection, _, wanted in self._locate(ids):
                collection.delete_many(wanted)

    def cleanup(self) -> None:
        """Delete the expired documents that no TTL index covers: Celery's, and all if the server has no such index."""
        with self._calling(), pymongo.timeout(BULK_S):
            for collection in (self._tasks, self._groups, self._kv):
                collection.delete_many({"expires_at": {"$lte": _now()}})

        if keep_s := self.options.get("result_expires_s"):
            oldest = datetime.fromtimestamp(time.time() - keep_s, timezone.utc)
            with self._calling(), pymongo.timeout(BULK_S):
                for collection in (self._tasks, self._groups):
                    # Only the documents that Celeriac has written have the field `celeriac`.
                    collection.delete_many({"celeriac": None, "date_done": {"$lt": oldest}})

    # ---------------------------------------------------------------- keys

    def _get(self, key: str) -> Stored | None:
        found = self._kv.find_one({"_id": key})
        return None if found is None else Stored(found["value"], found["version"])

    def _get_many(self, keys: Sequence[str]) -> Sequence[Stored | None]:
        found = {each["_id"]: Stored(each["value"]) for each in self._kv.find({"_id": {"$in": list(keys)}})}
        return [found.get(key) for key in keys]

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._kv.replace_one({"_id": key}, _entry(key, value, ttl_s), upsert=True)

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        if version is not None:
            return bool(self._kv.replace_one({"_id": key, "version": version}, _entry(key, value, ttl_s)).matched_count)
        try:
            self._kv.insert_one(_entry(key, value, ttl_s))
        except pymongo.errors.DuplicateKeyError:
            return False
        return True

    def _delete(self, key: str) -> None:
        self._kv.delete_one({"_id": key})

    def _keys(self, prefix: str) -> Iterable[str]:
        return [each["_id"] for each in self._kv.find({"_id": {"$regex": f"^{re.escape(prefix)}"}}, ["_id"])]


def _now() -> datetime:
    return datetime.now(timezone.utc)


def _entry(key: str, value: bytes, ttl_s: float | None) -> dict[str, Any]:
    return {"_id": key, "value": value, "version": ObjectId(), **expiry(ttl_s)}
