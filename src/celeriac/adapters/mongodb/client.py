"""Connections to MongoDB, and the classification of its errors."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import pymongo  # pyright: ignore[reportMissingImports]
from pymongo.read_concern import ReadConcern  # pyright: ignore[reportMissingImports]

from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.model.errors import CeleriacError
from celeriac.model.urls import parse_url

VALUE_BYTES_MAX = 15 * 1024 * 1024
"""A document has at most 16 MiB. The rest is left for the other fields."""
BULK_S = 3600.0
"""The time limit for requests that take longer on a larger collection, such as building an index."""
_HEARTBEAT_MS = 2000
_UNAUTHORIZED = 13
_AUTHENTICATION_FAILED = 18


def hosts_of(url: str) -> str:
    """Return the hosts of a URL, without the credentials."""
    return re.split(r"[/?#]", url.partition("://")[2])[0].rpartition("@")[2] or "localhost"


def connect(url: str, timeout_s: float, arguments: Mapping[str, Any]) -> Any:
    """Return a client. Options in the URL override our defaults, and `arguments` override both."""
    parsed, timeout_ms = parse_url(url), int(timeout_s * 1000)
    defaults = {"connectTimeoutMS": timeout_ms, "serverSelectionTimeoutMS": timeout_ms, "socketTimeoutMS": 60_000}
    # After an error, the driver may not use a server until its next heartbeat, which is 10 s by default.
    defaults["heartbeatFrequencyMS"] = _HEARTBEAT_MS
    given = {name.lower() for name in (*parsed.query, *arguments)}
    if not given & {"sockettimeoutms", "serverselectiontimeoutms"}:
        defaults["timeoutMS"] = timeout_ms  # it covers an operation with all its retries, and replaces those two
    settings: dict[str, Any] = {name: value for name, value in defaults.items() if name.lower() not in given}
    settings["host"] = re.sub(r"^mongodb(?:://)?(?=/|$)", "mongodb://localhost", url)
    return pymongo.MongoClient(**{**settings, **arguments})


def disconnect(client: Any) -> None:
    """Close a client, without waiting long for a silent server to end its sessions."""
    with pymongo.timeout(0.1):
        client.close()


def open_collection(client: Any, database: str, name: str) -> Any:
    """Return a collection whose reads see all earlier writes, whatever the URL's read preference and read concern."""
    return client[database].get_collection(
        name, read_preference=pymongo.ReadPreference.PRIMARY, read_concern=ReadConcern()
    )


def journaled(collection: Any) -> Any:
    """Return the collection with writes that wait for the journal, unless the user has chosen a write concern."""
    if collection.write_concern.document:
        return collection
    return collection.with_options(write_concern=pymongo.WriteConcern(j=True))


def ensure_index(collection: Any, keys: list[tuple[str, int]], **options: Any) -> None:
    """Create an index. A user who may only read the collection does without."""
    collection.find_one({"_id": ""})  # a silent server must not hold up the caller for `BULK_S`
    try:
        with pymongo.timeout(BULK_S):
            collection.create_index(keys, **options)
    except pymongo.errors.OperationFailure as exc:
        if exc.code != _UNAUTHORIZED:
            raise


def classify(exc: Exception) -> type[CeleriacError]:
    """Return the error class for an exception of PyMongo."""
    is_refused = getattr(exc, "code", None) in {_UNAUTHORIZED, _AUTHENTICATION_FAILED}
    if is_refused or isinstance(exc, (pymongo.errors.ConfigurationError, pymongo.errors.InvalidName)):
        return StoreMisconfigured
    return StoreRejected if isinstance(exc, (pymongo.errors.InvalidDocument, UnicodeError)) else StoreUnavailable
