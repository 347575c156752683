"""The CouchDB result backend: ``couchdb://user:password@host:5984/DATABASE``, with Celery's documents."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from celeriac._core.model.stores.facts import BackendFacts
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.extra.couchdb.client import VALUE_BYTES_MAX, CouchDatabase, deletion
from celeriac.adapters.simple.stored_fields import expiry_fields, stored_of, to_json

_PAGE = 1000


class CouchBackend(AtomicKeyValueBackend):
    """Results in a database. The option ``value_bytes_max`` is for a server with another ``max_document_size``.

    Args:
        default_database: Used if the URL names none.
    """

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any], default_database: str = "default") -> None:
        super().__init__(url, options)
        self._database = CouchDatabase(url, options, default_database)
        self.facts = BackendFacts(
            "couchdb",
            shared=True,
            durability="power",
            expires=False,
            pushes=False,
            store_id=f"{self._database.url}/{self.prefix}",
            value_bytes_max=int(options.get("value_bytes_max", VALUE_BYTES_MAX)),
        )

    def _connect(self) -> None:
        self._database.connect(self.timeout_s)

    def _disconnect(self) -> None:
        self._database.close()

    def _get(self, key: str) -> Stored | None:
        return self._get_many([key])[0]

    def _get_many(self, keys: Sequence[str]) -> Sequence[Stored | None]:
        return [None if each is None else stored_of(each, "value", "_rev") for each in self._database.get_many(keys)]

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        # CouchDB has no unconditional write.
        self._update(key, lambda _: (value, ttl_s), probably_absent=True)

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        document = {"_id": key, "value": to_json(value), **expiry_fields(ttl_s)}
        return self._database.save([document if version is None else {**document, "_rev": version}])[0]

    def _delete(self, key: str) -> None:
        # After a conflict, the document was written at the same time, and that write counts as the later one.
        if (found := self._get(key)) is not None:
            self._database.save([deletion(key, found.version)])

    def _keys(self, prefix: str) -> Iterator[str]:
        start = prefix
        while True:
            query = {"start_key": start, "end_key": f"{prefix}\ufff0", "limit": _PAGE + 1}
            keys = [row["id"] for row in self._database.request("POST", "/_all_docs", json=query).json()["rows"]]
            yield from keys[:_PAGE]
            if len(keys) <= _PAGE:
                return
            start = keys[_PAGE]
