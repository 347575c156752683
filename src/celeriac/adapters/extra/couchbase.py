"""The Couchbase result backend: ``couchbase://user:password@host/BUCKET``, with Celery's documents."""

from __future__ import annotations

import atexit
import gc
import math
import re
import threading
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any
from weakref import WeakSet

from couchbase import exceptions  # pyright: ignore[reportMissingImports]
from couchbase.auth import PasswordAuthenticator  # pyright: ignore[reportMissingImports]
from couchbase.cluster import Cluster  # pyright: ignore[reportMissingImports]
from couchbase.options import ClusterOptions  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_url
from celeriac._core.system.interpreter import never_free
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.base.options import refuse_tls_options
from celeriac.adapters.simple.stored_fields import from_json, to_json

_VALUE_BYTES_MAX = 9 * 1024 * 1024
"""A document has at most 20 MiB, and the escapes of JSON can double the size of a value."""
_TTL_S_MAX = 10 * 365 * 86400
_CONSOLE_PORT = 8091
"""Celery's default port. The client connects to the data port instead."""
_PREFIX_BYTES_MAX = 50
"""A key has at most 250 bytes, and the rest of it can take nearly 200."""
_NAME = re.compile(r"[\w.@%+ -]{1,128}", re.ASCII)


def _expiry(ttl_s: float | None) -> dict[str, timedelta]:
    return {} if ttl_s is None or ttl_s > _TTL_S_MAX else {"expiry": timedelta(seconds=math.ceil(ttl_s) + 1)}


@contextmanager
def _releasing_frames() -> Iterator[None]:
    """Keep the traceback of an error from holding the client, which must be freed when it is closed."""
    try:
        yield
    except Exception as exc:
        traceback.clear_frames(exc.__traceback__)
        raise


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
        if not all(_NAME.fullmatch(str(name)) for name in (self._login[0], self._bucket)):
            raise StoreMisconfigured("result_backend: use ASCII letters, digits and _.@%+- in the user and the bucket")
        if len(self.prefix.encode()) > _PREFIX_BYTES_MAX:
            raise StoreMisconfigured(f"global_keyprefix: use fewer than {_PREFIX_BYTES_MAX} bytes with Couchbase")

        self._cluster: Any = None
        self._documents: Any = None
        self._requests = 0
        """The number of requests in progress, for which `_disconnect` waits."""
        self._request_ended = threading.Condition()
        _backends.add(self)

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
        login = PasswordAuthenticator(*self._login)
        # Tracing and metrics each start a thread, which a failed attempt to connect would leave behind.
        options = ClusterOptions(login, bootstrap_timeout=limit, enable_tracing=False, enable_metrics=False)
        with _releasing_frames():
            self._cluster = Cluster(self._address, options)
            self._documents = self._cluster.bucket(self._bucket).default_collection()
        self._get("celeriac-probe")

    def _disconnect(self) -> None:
        with self._request_ended:
            cluster = self._cluster
            self._cluster = None
            self._documents = None
            self._request_ended.wait_for(lambda: not self._requests, self.timeout_s)
        if cluster is not None:
            cluster.close()
            del cluster
            gc.collect()  # the client is in a reference cycle, and keeps its threads and descriptors until it is freed

    def _after_fork(self) -> None:
        super()._after_fork()
        # The client and its threads belong to the parent, so this process must never free it.
        never_free((self._cluster, self._documents))
        self._cluster = None
        self._documents = None
        self._requests = 0
        self._request_ended = threading.Condition()

    def _request(self, method: str, *arguments: Any, **options: Any) -> Any:
        """Call a method of the collection, and call it again if it has timed out without an effect.

        Against Couchbase's own mock server, client 4.7.0 lets an early request time out on about one connection in
        seventy.
        """
        with suppress(exceptions.UnAmbiguousTimeoutException):
            return self._request_once(method, *arguments, **options)
        return self._request_once(method, *arguments, **options)

    def _request_once(self, method: str, *arguments: Any, **options: Any) -> Any:
        """Call a method of the collection. `_disconnect` waits until it has returned."""
        with self._request_ended:
            documents = self._documents
            if documents is None:
                raise StoreUnavailable("the Couchbase result backend was closed")
            self._requests += 1

        try:
            with _releasing_frames():
                return getattr(documents, method)(*arguments, **options)
        finally:
            del documents  # a traceback may keep this frame, which must not keep the client alive
            with self._request_ended:
                self._requests -= 1
                self._request_ended.notify_all()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        wrong = (exceptions.AuthenticationException, exceptions.BucketNotFoundException)
        return StoreMisconfigured if isinstance(exc, wrong) else StoreUnavailable

    def _get(self, key: str) -> Stored | None:
        try:
            found = self._request("get", key)
        except exceptions.DocumentNotFoundException:
            return None
        return Stored(from_json(found.value), found.cas)

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._request("upsert", key, to_json(value), **_expiry(ttl_s))

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        """Write only if the document has the CAS value `version`, or is absent for None. Return whether it was set."""
        with suppress(
            exceptions.DocumentExistsException, exceptions.CasMismatchException, exceptions.DocumentNotFoundException
        ):
            if version is None:
                self._request("insert", key, to_json(value), **_expiry(ttl_s))
            else:
                self._request("replace", key, to_json(value), cas=version, **_expiry(ttl_s))
            return True
        return False

    def _delete(self, key: str) -> None:
        with suppress(exceptions.DocumentNotFoundException):
            self._request("remove", key)


_backends = WeakSet[CouchbaseBackend]()


@atexit.register
def _close_all() -> None:
    """End the clients' threads and requests while the interpreter can still serve them."""
    for backend in list(_backends):
        backend.close()
