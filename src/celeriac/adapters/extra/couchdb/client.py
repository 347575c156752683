"""A CouchDB database, through its HTTP interface. Apache has no client for Python."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any
from urllib.parse import quote

from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.model.stores.urls import parse_url
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable, classified_error
from celeriac.adapters.simple.endpoint import HttpEndpoint, basic_authorization
from celeriac.adapters.simple.http import HttpClient

VALUE_BYTES_MAX = 5760 * 1024
"""As base64, this fits into the 8 MB that are the default of the server's ``max_document_size``."""
DOCUMENTS_PER_REQUEST = 500

Document = dict[str, Any]


class CouchDatabase:
    """The database of a URL. Thread-safe."""

    def __init__(self, url: str, options: Mapping[str, Any], default_name: str) -> None:
        parsed = parse_url(url)
        self._endpoint = HttpEndpoint.parse(parsed, options, 5984)
        self._headers = basic_authorization(parsed)
        self._http: Any = None
        self.name = parsed.path.strip("/") or default_name
        self.url = f"{self._endpoint.origin}/{quote(self.name, safe='')}"
        """Without credentials."""

    def connect(self, timeout_s: float) -> None:
        """Connect, and create the database if it is missing, which only a server administrator may do."""
        self._http = HttpClient(self.url, self._headers, timeout_s, self._endpoint.tls)
        found = self.request("GET", "", {400, 404})
        if not found.is_success and (made := self.request("PUT", "", {400, 412})).status_code == 400:
            raise StoreMisconfigured(f"{self.url}: {made.json()['reason']}")

    def close(self) -> None:
        """Close the connections."""
        self._http.close()

    def request(self, method: str, path: str, allow: Collection[int] = (), **arguments: Any) -> Any:
        """Send a request as `HttpClient.request` does. `path` follows the name of the database."""
        return self._http.request(method, path, allow, **arguments)

    def get_many(self, ids: Sequence[str]) -> list[Document | None]:
        """Return documents in the order of `ids`, with None for missing ones."""
        found: list[Document | None] = []
        for some in batched(ids, DOCUMENTS_PER_REQUEST):
            query = {"keys": some, "include_docs": True}
            for row in self.request("POST", "/_all_docs", json=query).json()["rows"]:
                if row.get("error", "not_found") != "not_found":
                    raise mark_unknown(StoreUnavailable(f"{self.url}: cannot read {row['key']}: {row['error']}"))
                found.append(row.get("doc"))
        return found

    def save(self, documents: Sequence[Document]) -> list[bool]:
        """Create, replace or delete documents. Return for each one False if its ``_rev`` is not the current one."""
        saved: list[bool] = []
        for some in batched(documents, DOCUMENTS_PER_REQUEST):
            for row in self.request("POST", "/_bulk_docs", json={"docs": some}).json():
                error = row.get("error")
                if error not in {None, "conflict"}:
                    kind = StoreMisconfigured if error in {"forbidden", "unauthorized"} else StoreUnavailable
                    raise classified_error(
                        kind, f"{self.url}: cannot write {row.get('id')}: {error}: {row.get('reason')}"
                    )
                saved.append(error is None)
        return saved


def deletion(key: str, revision: str) -> Document:
    """Return what `CouchDatabase.save` needs to delete a document."""
    return {"_id": key, "_rev": revision, "_deleted": True}
