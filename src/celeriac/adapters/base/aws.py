"""The boto3 client and its errors, for the S3 and DynamoDB result backends."""

from __future__ import annotations

import re
from typing import Any

import boto3  # pyright: ignore[reportMissingImports]
from botocore import exceptions  # pyright: ignore[reportMissingImports]
from botocore.config import Config  # pyright: ignore[reportMissingImports]

from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.model.errors import CeleriacError

_MISCONFIGURED = re.compile(r"AccessDenied|InvalidAccessKeyId|Signature|UnrecognizedClient|NoSuchBucket|NotImplemented")
_REJECTED = re.compile(r"ValidationException|EntityTooLarge|KeyTooLong")


def make_client(service: str, endpoint: str | None, timeout_s: float, **session: str | None) -> Any:
    """Return a thread-safe client. `session` holds arguments of `boto3.Session`, which finds those that are None."""
    config = Config(connect_timeout=timeout_s, read_timeout=timeout_s + 20, retries={"max_attempts": 1})
    return boto3.Session(**session).client(service, endpoint_url=endpoint, config=config)


def error_code(exc: Exception) -> str:
    """Return the service's error code, or an empty string if it did not answer."""
    return str((getattr(exc, "response", None) or {}).get("Error", {}).get("Code", ""))


def classify(exc: Exception) -> type[CeleriacError]:
    """Return the store error for an exception of boto3."""
    incomplete = (exceptions.NoCredentialsError, exceptions.PartialCredentialsError, exceptions.NoRegionError)
    if isinstance(exc, (*incomplete, exceptions.ParamValidationError)) or _MISCONFIGURED.search(error_code(exc)):
        return StoreMisconfigured
    return StoreRejected if _REJECTED.search(error_code(exc)) else StoreUnavailable
