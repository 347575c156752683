"""What the adapters for Azure Storage share: identities, quiet clients and the classification of errors."""

from __future__ import annotations

import importlib
import logging
from http import HTTPStatus
from typing import Any

from azure.core import exceptions  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac.adapters.base.errors import CredentialsMissing, StoreLoginRefused
from celeriac.adapters.simple.stored_fields import error_of_status

_IDENTITIES = {name.lower(): name for name in ("DefaultAzureCredential", "ManagedIdentityCredential")}

REQUEST_LOGGER = logging.getLogger("celeriac.azure.requests")
"""The `logger` of each client. The SDK logs every request and response at INFO, which would flood a worker's log."""
if not REQUEST_LOGGER.level:
    REQUEST_LOGGER.setLevel(logging.WARNING)


def find_identity(name: str) -> Any:
    """Return a new credential of ``azure.identity`` if `name` is one of the two that URLs may name, else None."""
    if name.lower() not in _IDENTITIES:
        return None
    identity = importlib.import_module("azure.identity")  # slow to import
    return getattr(identity, _IDENTITIES[name.lower()])()


def classify(exc: Exception) -> type[CeleriacError]:
    """Classify an exception of an Azure client."""
    status = getattr(exc, "status_code", None)
    if not isinstance(exc, exceptions.ClientAuthenticationError):
        return error_of_status(status)

    # The class stands both for the service's refusal of a login, and for an identity that has got no token.
    return StoreLoginRefused if status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN} else CredentialsMissing
