"""The Azure Block Blob result backend: ``azureblockblob://CONNECTION_STRING``. One blob per key, as in Celery."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from azure.core import MatchConditions, exceptions  # pyright: ignore[reportMissingImports]
from azure.core.pipeline.transport import RequestsTransport  # pyright: ignore[reportMissingImports]
from azure.storage.blob import ContainerClient  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.facts import BackendFacts
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.simple.azure_clients import REQUEST_LOGGER, classify, find_identity
from celeriac.adapters.simple.http_pools import close_pools
from celeriac.adapters.simple.stored_fields import expiry_fields, expiry_of

_CLIENT_OPTIONS = {
    "connection_timeout": "azureblockblob_connection_timeout",
    "read_timeout": "azureblockblob_read_timeout",
    "initial_backoff": "azureblockblob_retry_initial_backoff_sec",
    "increment_base": "azureblockblob_retry_increment_base",
    "retry_total": "azureblockblob_retry_max_attempts",
}


class AzureBlobBackend(AtomicKeyValueBackend):
    """Results in a container, which is created if necessary.

    In place of a connection string, the URL may hold ``DefaultAzureCredential@ACCOUNT_URL`` or
    ``ManagedIdentityCredential@ACCOUNT_URL``.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        self.prefix = options.get("azureblockblob_base_path", "") + self.prefix
        self._transport: Any = None
        self._client = self._new_client()
        store_id = f"azureblockblob://{self._client.url.partition('?')[0]}/{self.prefix}"
        self.facts = BackendFacts(
            "azureblockblob", shared=True, durability="replicas", expires=False, pushes=False, store_id=store_id
        )

    def _new_client(self) -> Any:
        container = self.options.get("azureblockblob_container_name", "celery")
        given = {name: self.options[setting] for name, setting in _CLIENT_OPTIONS.items() if setting in self.options}
        timeouts = {
            "connection_timeout": given.get("connection_timeout", 20),
            "read_timeout": given.get("read_timeout", 60),
        }
        given["transport"] = self._transport = RequestsTransport(**timeouts)
        given["logger"] = REQUEST_LOGGER

        target = self.url.partition("://")[2]
        credential, _, account_url = target.partition("@")
        try:
            if identity := find_identity(credential):
                return ContainerClient(account_url, container, identity, **given)
            return ContainerClient.from_connection_string(target, container, **given)
        except ValueError:
            raise StoreMisconfigured("result_backend: write azureblockblob:// and a connection string") from None

    def _connect(self) -> None:
        self._client = self._new_client()
        try:
            # This blob does not exist. The error tells whether only the blob is missing, or the container too.
            self._client.get_blob_client(f"{self.prefix}celeriac-probe").get_blob_properties(retry_total=0)
        except exceptions.ResourceNotFoundError as exc:
            if getattr(exc, "error_code", None) != "BlobNotFound":
                with suppress(exceptions.ResourceExistsError):
                    self._client.create_container()

    def _disconnect(self) -> None:
        close_pools(self._transport.session)
        self._client.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return classify(exc)

    def _get(self, key: str) -> Stored | None:
        try:
            found = self._client.download_blob(key)
        except exceptions.ResourceNotFoundError:
            return None
        return Stored(found.readall(), found.properties.etag, expiry_of(found.properties.metadata))

    def _set(self, key: str, value: bytes, ttl_s: float | None, **condition: Any) -> None:
        self._client.upload_blob(key, value, metadata=expiry_fields(ttl_s), **{"overwrite": True, **condition})

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        """Write only if the blob still has the ETag `version`, or is absent for None. Return whether it was written."""
        unchanged = {"etag": version, "match_condition": MatchConditions.IfNotModified}
        try:
            self._set(key, value, ttl_s, **({"overwrite": False} if version is None else unchanged))
        except exceptions.HttpResponseError as exc:
            if getattr(exc, "error_code", None) in ("BlobAlreadyExists", "ConditionNotMet", "BlobNotFound"):
                return False
            raise
        return True

    def _delete(self, key: str) -> None:
        with suppress(exceptions.ResourceNotFoundError):
            self._client.delete_blob(key)

    def _keys(self, prefix: str) -> Iterable[str]:
        return (blob.name for blob in self._client.list_blobs(name_starts_with=prefix))
