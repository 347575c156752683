"""Connections to MongoDB, and the classification of its errors."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import pymongo  # pyright: ignore[reportMissingImports]
from pymongo.read_concern import ReadConcern  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.tls import find_tls_options, is_tls_option
from celeriac._core.model.stores.urls import mask_url, parse_url
from celeriac.adapters.base.errors import (
    StoreDenied,
    StoreLoginRefused,
    StoreMisconfigured,
    StoreRejected,
    StoreUnavailable,
)
from celeriac.adapters.base.tls import FILE_NAMES, parse_tls_options

VALUE_BYTES_MAX = 15 * 1024 * 1024
"""A document has at most 16 MiB. The rest is left for the other fields."""
BULK_S = 3600.0
"""The time limit for requests that take longer on a larger collection, such as a purge."""
_HEARTBEAT_MS = 2000
_OWN_TLS_OPTION = re.compile(r"tls[a-z]", re.IGNORECASE)
_UNAUTHORIZED = 13
_AUTHENTICATION_FAILED = 18


def hosts_of(url: str) -> str:
    """Return the hosts of a URL, without the credentials."""
    return re.split(r"[/?#]", url.partition("://")[2])[0].rpartition("@")[2] or "localhost"


def tls_arguments(url: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the TLS options as arguments of PyMongo, whose own names are accepted too. Raises StoreMisconfigured."""
    # `own` collects the options that have PyMongo's names, such as tlsCAFile, and are passed on unchanged. `ours` gets
    # those with Celeriac's names, such as ssl_ca_certs, which are translated.
    own: dict[str, Any] = {}

    def without_own(given: Mapping[str, Any]) -> dict[str, Any]:
        """Move PyMongo's options to `own` and return the rest. A nested dictionary that is left empty becomes True."""
        own.update({name: value for name, value in given.items() if _OWN_TLS_OPTION.match(name)})
        rest = {name: value for name, value in given.items() if name not in own}
        return {
            name: (without_own(value) or True) if isinstance(value, Mapping) else value for name, value in rest.items()
        }

    ours = without_own(find_tls_options(url, options))
    tls = parse_tls_options(
        "", {**ours, "base_dir": options.get("base_dir", "")}, wanted=bool(own), supported=FILE_NAMES
    )
    if tls is None:
        return {"tls": False} if ours else {}

    if tls.keyfile not in {"", tls.certfile}:
        raise StoreMisconfigured("ssl_keyfile cannot be applied to MongoDB; append the key to the file of ssl_certfile")
    tls.context()  # reports an unusable file by the name of its option

    arguments = {
        "tls": True,
        "tlsCAFile": tls.ca_certs,
        "tlsCertificateKeyFile": tls.certfile,
        "tlsCertificateKeyFilePassword": tls.keyfile_password,
        "tlsAllowInvalidCertificates": not tls.verifies,
        "tlsAllowInvalidHostnames": not tls.check_hostname,
    }
    return {name: value for name, value in arguments.items() if value} | own


def connect(url: str, timeout_s: float, arguments: Mapping[str, Any]) -> Any:
    """Return a client. Options in the URL override our defaults, and `arguments` override both."""
    parsed = parse_url(url)
    timeout_ms = int(timeout_s * 1000)
    defaults = {"connectTimeoutMS": timeout_ms, "serverSelectionTimeoutMS": timeout_ms, "socketTimeoutMS": 60_000}
    # After an error, the driver may not use a server until its next heartbeat, which is 10 s by default.
    defaults["heartbeatFrequencyMS"] = _HEARTBEAT_MS
    given = {name.lower() for name in (*parsed.query, *arguments)}
    if not given & {"sockettimeoutms", "serverselectiontimeoutms"}:
        defaults["timeoutMS"] = timeout_ms  # it covers an operation with all its retries, and replaces those two
    settings: dict[str, Any] = {name: value for name, value in defaults.items() if name.lower() not in given}

    # PyMongo only warns of a bad option in a URL, so those for TLS are passed in `arguments`.
    address, _, query = url.partition("?")
    query = "&".join(each for each in query.split("&") if not is_tls_option(each.partition("=")[0]))
    settings["host"] = re.sub(r"^mongodb(?:://)?(?=/|$)", "mongodb://localhost", address) + (query and f"?{query}")

    try:
        return pymongo.MongoClient(**{**settings, **arguments})
    except (OSError, TypeError, ValueError) as exc:
        raise StoreMisconfigured(f"{mask_url(url)}: {exc}; correct the URL or the options") from exc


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


def classify(exc: Exception) -> type[CeleriacError]:
    """Return the error class for an exception of PyMongo."""
    code = getattr(exc, "code", None)
    if code == _AUTHENTICATION_FAILED:
        return StoreLoginRefused
    if code == _UNAUTHORIZED:
        return StoreDenied
    if isinstance(exc, (pymongo.errors.ConfigurationError, pymongo.errors.InvalidName)):
        return StoreMisconfigured
    return StoreRejected if isinstance(exc, (pymongo.errors.InvalidDocument, UnicodeError)) else StoreUnavailable
