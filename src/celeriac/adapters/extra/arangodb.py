"""The ArangoDB result backend: ``arangodb://user:password@host:8529/DATABASE/COLLECTION``, with Celery's documents."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from arango import ArangoClient, exceptions  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_url
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.base.options import refuse_tls_options
from celeriac.adapters.simple.stored_fields import error_of_status, expiry_fields, stored_of, to_json

_CONFLICT = 1200
_NO_DOCUMENT = 1202
_DUPLICATE_NAME = 1207
_DUPLICATE_KEY = 1210
_KEYS = "FOR d IN @@collection FILTER STARTS_WITH(d._key, @start) RETURN d._key"


def _key(key: str) -> str:
    # ArangoDB's keys cannot have a tilde, so it is percent-encoded, as the base class has done with other characters.
    # The client does not escape a percent sign in its URLs, so each one becomes "(", which an encoded key never
    # contains.
    return key.replace("~", "%7E").replace("%", "(")


def _document(key: str, value: bytes, ttl_s: float | None) -> dict[str, Any]:
    return {"_key": _key(key), "task": to_json(value), **expiry_fields(ttl_s)}


class ArangoBackend(AtomicKeyValueBackend):
    """Results in a collection, which is created if necessary, of an existing database."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        parsed = parse_url(url)
        database, _, collection = parsed.path.partition("/")
        in_url = {"host": parsed.host, "port": parsed.port, "database": database, "collection": collection}
        in_url |= {"username": parsed.user, "password": parsed.password}
        self._given: dict[str, Any] = {
            "host": "127.0.0.1",
            "port": 8529,
            "database": "celery",
            "collection": "celery",
            **options.get("arangodb_backend_settings", {}),
            **{name: value for name, value in in_url.items() if value},
        }

        # A TLS option that would have no effect is refused. `verify` is left out of that check in two cases: with
        # HTTPS, where it is applied, and if it is only a flag, which Celery's users also set for plain HTTP. A path to
        # a certificate asks for a verified server, so it is refused with plain HTTP.
        is_applied = self._given.get("http_protocol") == "https" or not isinstance(self._given.get("verify"), str)
        unused = {**self._given, "verify": None} if is_applied else self._given
        refuse_tls_options(
            "", unused, "ArangoDB", "set http_protocol to https, and verify to the file of its authority"
        )

        self._client: Any = None
        self._database: Any = None
        self._documents: Any = None
        store_id = "arangodb://{host}:{port}/{database}/{collection}/".format(**self._given) + self.prefix
        self.facts = BackendFacts(
            "arangodb", shared=True, durability="power", expires=False, pushes=False, store_id=store_id
        )

    def _connect(self) -> None:
        given = self._given
        name = self._given["collection"]
        endpoint = f"{given.get('http_protocol', 'http')}://{given['host']}:{given['port']}"
        self._client = ArangoClient(endpoint, verify_override=given.get("verify", True), resolver_max_tries=2)
        self._database = self._client.db(
            given["database"], given.get("username") or "root", given.get("password") or ""
        )

        if not self._database.has_collection(name):
            try:
                self._database.create_collection(name)
            except exceptions.CollectionCreateError as exc:
                if exc.error_code != _DUPLICATE_NAME:
                    raise
        self._documents = self._database.collection(name)

    def _disconnect(self) -> None:
        self._client.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return error_of_status(getattr(exc, "http_code", None))

    def _get(self, key: str) -> Stored | None:
        found = self._documents.get(_key(key))
        return None if found is None else stored_of(found, "task", "_rev")

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._documents.insert(_document(key, value, ttl_s), sync=True, overwrite_mode="replace")

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        """Write only if the document has the revision `version`, or is absent for None. Return whether it was set."""
        try:
            if version is None:
                self._documents.insert(_document(key, value, ttl_s), sync=True)
            else:
                self._documents.replace({**_document(key, value, ttl_s), "_rev": version}, check_rev=True, sync=True)
        except exceptions.ArangoServerError as exc:
            if exc.error_code in {_CONFLICT, _NO_DOCUMENT, _DUPLICATE_KEY}:
                return False
            raise
        return True

    def _delete(self, key: str) -> None:
        self._documents.delete(_key(key), ignore_missing=True)

    def _keys(self, prefix: str) -> Iterable[str]:
        variables = {"@collection": self._given["collection"], "start": _key(prefix)}
        # An idle cursor times out, so it is read before the caller works on the keys.
        found = self._database.aql.execute(_KEYS, bind_vars=variables)
        return [key.replace("(", "%").replace("%7E", "~") for key in found]
