"""Connections to MongoDB, and the classification of its errors."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import pymongo  # pyright: ignore[reportMissingImports]

from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.model.errors import CeleriacError
from celeriac.model.urls import parse_url

VALUE_BYTES_MAX = 15 * 1024 * 1024
"""A document has at most 16 MiB. The rest is left for the other fields."""
_UNAUTHORIZED = 13
_AUTHENTICATION_FAILED = 18


def hosts_of(url: str) -> str:
    """Return the hosts of a URL, without the credentials."""
    return re.split(r"[/?#]", url.partition("://")[2])[0].rpartition("@")[2] or "localhost"


def connect(url: str, timeout_s: float, arguments: Mapping[str, Any]) -> Any:
    """Return a client. Options in the URL override our defaults, and `arguments` override both."""
    parsed, timeout_ms = parse_url(url), int(timeout_s * 1000)
    defaults = {"connectTimeoutMS": timeout_ms, "serverSelectionTimeoutMS": timeout_ms, "socketTimeoutMS": 60_000}
    given = {name.lower() for name in (*parsed.query, *arguments)}
    settings: dict[str, Any] = {name: value for name, value in defaults.items() if name.lower() not in given}
    settings["host"] = re.sub(r"^mongodb(?:://)?(?=/|$)", "mongodb://localhost", url)
    return pymongo.MongoClient(**{**settings, **arguments})


def journaled(collection: Any) -> Any:
    """Return the collection with writes that wait for the journal, unless the user has chosen a write concern."""
    if collection.write_concern.document:
        return collection
    return collection.with_options(write_concern=pymongo.WriteConcern(j=True))


def ensure_index(collection: Any, keys: list[tuple[str, int]], **options: Any) -> None:
    """Create an index. A user who may only read the collection does without."""
    try:
        collection.create_index(keys, **options)
    except pymongo.errors.OperationFailure as exc:
        if exc.code != _UNAUTHORIZED:
            raise
        collection.find_one({"_id": ""})


def classify(exc: Exception) -> type[CeleriacError]:
    """Return the error class for an exception of PyMongo."""
    is_refused = getattr(exc, "code", None) in {_UNAUTHORIZED, _AUTHENTICATION_FAILED}
    if is_refused or isinstance(exc, (pymongo.errors.ConfigurationError, pymongo.errors.InvalidName)):
        return StoreMisconfigured
    return StoreRejected if isinstance(exc, (pymongo.errors.InvalidDocument, UnicodeError)) else StoreUnavailable
