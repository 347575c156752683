"""The Elasticsearch and OpenSearch result backend: ``elasticsearch://user:password@host:9200/INDEX``.

It uses Elastic's transport library, because the full client refuses OpenSearch and other major versions.

Each key is a document. A task's result is stored in the field ``result``, as in Celery: as text, or as an object if
``elasticsearch_save_meta_as_text`` is off. A field can have only one type in an index. Binary results and Celeriac's
own keys, such as those of chords, are therefore stored as base64 in a second field, `_VALUE`.
"""

from __future__ import annotations

import base64
import json
import logging
import math
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timezone
from typing import Any
from urllib.parse import quote

import elastic_transport  # pyright: ignore[reportMissingImports]

from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.model.stores.urls import parse_url
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable, classified_error
from celeriac.adapters.base.key_value import KV_PREFIX, AtomicKeyValueBackend, Stored
from celeriac.adapters.base.options import parse_seconds_option
from celeriac.adapters.simple.endpoint import HttpEndpoint, basic_authorization
from celeriac.adapters.simple.stored_fields import error_of_status, to_json

_VALUE = "celeriac_value"
_EXPIRY = "celeriac_expires_ms"
_VALUE_BYTES_MAX = 14 * 1024 * 1024
"""As base64, this fits into the 20 million characters that recent servers allow in a JSON string."""
_ENCODED = ("result", "traceback")
"""The parts of a result that stay JSON text when the rest is stored as an object."""
_PAGE = 1000
_CLEANUP_TIMEOUT_S = 3600.0

# The library logs every request, and so every poll, at the level INFO.
if (_log := logging.getLogger("elastic_transport.transport")).level == logging.NOTSET:
    _log.setLevel(logging.WARNING)


class ElasticsearchBackend(AtomicKeyValueBackend):
    """Results in an index, which is created if necessary. A document type after the index is ignored."""

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        parsed = parse_url(url)
        self._endpoint = HttpEndpoint.parse(parsed, options, 9200)
        self._headers = {"Accept": "application/json", **basic_authorization(parsed)}
        self._index = "/" + quote(parsed.path.strip("/").partition("/")[0] or "celery", safe="")
        self._request_timeout_s = parse_seconds_option(options, ("elasticsearch_timeout",), 10.0)
        self._transport: Any = None

        self.facts = BackendFacts(
            "elasticsearch",
            shared=True,
            durability="power",
            expires=False,
            pushes=False,
            store_id=f"{self._endpoint.origin}{self._index}/{self.prefix}",
            value_bytes_max=_VALUE_BYTES_MAX,
        )

    def _connect(self) -> None:
        at = self._endpoint
        tls = dict[str, Any]()
        if at.tls is not None:
            tls = {"ssl_context": at.tls.new_context(), "verify_certs": at.tls.verifies}

        server = elastic_transport.NodeConfig(
            at.scheme, at.host, at.port, request_timeout=self._request_timeout_s, **tls
        )
        self._transport = elastic_transport.Transport(
            [server],
            max_retries=int(self.options.get("elasticsearch_max_retries", 3)),
            retry_on_timeout=bool(self.options.get("elasticsearch_retry_on_timeout")),
            meta_header=False,
        )

        if at.tls is not None:
            # Only the context decides. The library would add certifi's authorities, lower the minimum version,
            # and check the host name itself.
            pool = self._transport.node_pool.get().pool
            pool.conn_kw["ssl_context"] = at.tls.new_context()
            pool.ca_certs = None
            pool.assert_hostname = None if at.tls.check_hostname else False

        # A missing document is answered without an error, and a missing index with one.
        if self._request("GET", f"{self._index}/_doc/celeriac-probe", None, {404}).get("error"):
            # A user who may not create the index can still read it, and may create it by a write.
            error = self._request("PUT", self._index, None, {400, 403}).get("error") or {}
            if error.get("type") == "invalid_index_name_exception":
                raise StoreMisconfigured(f"result_backend: {error['reason']}")

    def _disconnect(self) -> None:
        self._transport.close()

    def _request(self, method: str, path: str, body: Any = None, allow: Collection[int] = (), **options: Any) -> Any:
        """Return the body of the answer. Raise unless its status is a success or in `allow`."""
        headers = self._headers if body is None else {**self._headers, "Content-Type": "application/json"}
        meta, answer = self._transport.perform_request(method, path, body=body, headers=headers, **options)
        if meta.status >= 300 and meta.status not in allow:
            reason = f"status {meta.status}: {str(answer)[:300]}"
            raise classified_error(error_of_status(meta.status), f"{method} {self._endpoint.origin}{path}: {reason}")
        return answer

    def _path(self, key: str) -> str:
        return f"{self._index}/_doc/{quote(key, safe='')}"

    def _get(self, key: str) -> Stored | None:
        return _stored(self._request("GET", self._path(key), None, {404}))

    def _get_many(self, keys: Sequence[str]) -> Sequence[Stored | None]:
        pages = ({"ids": some} for some in batched(keys, _PAGE))
        return [_stored(each) for page in pages for each in self._request("POST", f"{self._index}/_mget", page)["docs"]]

    def _document(self, key: str, value: bytes, ttl_s: float | None) -> dict[str, Any]:
        now = datetime.now(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        # `result` becomes None if the value cannot go into Celery's field. The value is then stored as base64.
        result: Any = None if key.startswith(self.prefix + KV_PREFIX) else to_json(value)
        if not isinstance(result, str):
            result = None
        elif not self.options.get("elasticsearch_save_meta_as_text", True):
            result = _as_object(result)
        fields: dict[str, Any] = {_VALUE: base64.b64encode(value).decode()} if result is None else {"result": result}
        if ttl_s is not None:
            fields[_EXPIRY] = math.ceil(min((time.time() + ttl_s) * 1000, 2**62))
        return {**fields, "@timestamp": now}

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._request("PUT", self._path(key), self._document(key, value, ttl_s))

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        path = f"{self._path(key)}?{version or 'op_type=create'}"
        return "error" not in self._request("PUT", path, self._document(key, value, ttl_s), {409})

    def _delete(self, key: str) -> None:
        self._request("DELETE", self._path(key), None, {404})

    def _keys(self, prefix: str) -> Iterable[str]:
        # Ids cannot be searched by prefix. A search sees recent writes only after a refresh.
        self._request("POST", f"{self._index}/_refresh")
        query = {"exists": {"field": _VALUE}} if prefix.startswith(self.prefix + KV_PREFIX) else {"match_all": {}}
        search = {"query": query, "_source": False, "sort": ["_doc"], "size": _PAGE}
        page = self._request("POST", f"{self._index}/_search?scroll=1m", search)
        keys = list[str]()
        while hits := page["hits"]["hits"]:
            keys += [hit["_id"] for hit in hits if hit["_id"].startswith(prefix)]
            page = self._request("POST", "/_search/scroll", {"scroll": "1m", "scroll_id": page["_scroll_id"]})
        self._request("DELETE", "/_search/scroll", {"scroll_id": page["_scroll_id"]}, {404})
        return keys

    def cleanup(self) -> None:
        """Delete the expired values of the index. ``celery.backend_cleanup`` calls this."""
        query = {"query": {"range": {_EXPIRY: {"lte": int(time.time() * 1000)}}}}
        with self._calling():
            self._request("POST", f"{self._index}/_refresh", None, {403})
            path = f"{self._index}/_delete_by_query?conflicts=proceed"
            self._request("POST", path, query, request_timeout=_CLEANUP_TIMEOUT_S)


def _as_object(text: str) -> dict[str, Any] | None:
    """Return a JSON result as an object whose fields can be searched, or None for another format."""
    with suppress(ValueError):
        if isinstance(meta := json.loads(text), dict):
            return meta | {name: json.dumps(meta[name]) for name in _ENCODED if meta.get(name) is not None}
    return None


def _stored(found: Mapping[str, Any]) -> Stored | None:
    error = found.get("error")
    if error and error["type"] != "index_not_found_exception":
        raise mark_unknown(StoreUnavailable(f"cannot read {found.get('_id')}: {error['type']}: {error.get('reason')}"))
    if not found.get("found"):
        return None

    source = found["_source"]
    result = source.get("result")
    if isinstance(result, dict):
        with suppress(ValueError):  # Celery wrote it with another serializer
            result |= {name: json.loads(result[name]) for name in _ENCODED if isinstance(result.get(name), str)}
        result = json.dumps(result)
    value = base64.b64decode(source.get(_VALUE, "")) if result is None else str(result).encode()

    # The version is the query of a conditional write, such as if_seq_no=7&if_primary_term=1.
    version = f"if_seq_no={found['_seq_no']}&if_primary_term={found['_primary_term']}"
    return Stored(value, version, source[_EXPIRY] / 1000 if _EXPIRY in source else None)
