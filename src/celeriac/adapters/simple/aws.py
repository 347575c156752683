"""The boto3 client and its errors, for the adapters of Amazon's services."""

from __future__ import annotations

import re
from typing import Any

import boto3  # pyright: ignore[reportMissingImports]
import botocore.session  # pyright: ignore[reportMissingImports]
from botocore import exceptions, loaders  # pyright: ignore[reportMissingImports]
from botocore.config import Config  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac.adapters.base.errors import (
    CredentialsMissing,
    StoreDenied,
    StoreMisconfigured,
    StoreRejected,
    StoreThrottled,
    StoreUnavailable,
)

_MISCONFIGURED = re.compile(
    r"InvalidAccessKeyId|InvalidClientTokenId|InvalidSecurity|Signature|UnrecognizedClient"
    r"|NoSuchBucket|NotImplemented|InvalidAttribute(Name|Value)"
)
_REJECTED = re.compile(
    r"ValidationException|EntityTooLarge|KeyTooLong"
    r"|InvalidParameterValue|InvalidMessageContents|BatchRequestTooLong|MissingParameter"
)
_THROTTLED = re.compile(r"Throttl|ProvisionedThroughputExceeded|RequestLimitExceeded|SlowDown")
CREDENTIAL_ERRORS = (
    exceptions.NoCredentialsError,
    exceptions.CredentialRetrievalError,
    exceptions.MetadataRetrievalError,
)
"""boto3 raises these before it sends a request."""
_LOADER = loaders.create_loader()
"""Caches the descriptions of the services. Parsing them takes most of the time of creating a client."""


def make_session(**arguments: str | None) -> Any:
    """Return a session, which is not thread-safe. boto3 finds the `arguments` that are None."""
    core = botocore.session.get_session()
    session = boto3.Session(botocore_session=core, **arguments)
    core.register_component("data_loader", _LOADER)
    return session


def make_client(service: str, endpoint: str | None, timeout_s: float, **session: str | None) -> Any:
    """Return a thread-safe client. `session` holds arguments of `boto3.Session`, which finds those that are None."""
    config = Config(connect_timeout=timeout_s, read_timeout=timeout_s + 20, retries={"max_attempts": 1})
    return make_session(**session).client(service, endpoint_url=endpoint, config=config)


def error_code(exc: Exception) -> str:
    """Return the service's error code, or an empty string if it did not answer."""
    return str((getattr(exc, "response", None) or {}).get("Error", {}).get("Code", ""))


def classify(exc: Exception) -> type[CeleriacError]:
    """Return the store error for an exception of boto3."""
    if "AccessDenied" in error_code(exc):
        return StoreDenied
    if isinstance(exc, CREDENTIAL_ERRORS):
        return CredentialsMissing

    incomplete = (exceptions.PartialCredentialsError, exceptions.NoRegionError)
    if isinstance(exc, (*incomplete, exceptions.ParamValidationError)) or _MISCONFIGURED.search(error_code(exc)):
        return StoreMisconfigured
    if _THROTTLED.search(error_code(exc)):
        return StoreThrottled
    return StoreRejected if _REJECTED.search(error_code(exc)) else StoreUnavailable
