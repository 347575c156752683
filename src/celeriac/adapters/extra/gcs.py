"""The Google Cloud Storage result backend: ``gs://BUCKET/PATH?gcs_project=NAME``. One object per key, as in Celery."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from typing import Any

from google.api_core import exceptions  # pyright: ignore[reportMissingImports]
from google.auth.exceptions import DefaultCredentialsError, RefreshError  # pyright: ignore[reportMissingImports]
from google.cloud.storage import Client  # pyright: ignore[reportMissingImports]
from google.cloud.storage.retry import DEFAULT_RETRY  # pyright: ignore[reportMissingImports]

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_url
from celeriac.adapters.base.errors import CredentialsMissing, StoreMisconfigured
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.simple.http_pools import close_pools
from celeriac.adapters.simple.stored_fields import error_of_status, expiry_fields, expiry_of


class GcsBackend(AtomicKeyValueBackend):
    """Results in an existing bucket. Chords are counted with generation numbers, so Firestore is not needed.

    The transport option ``endpoint_url`` selects an emulator, which is used without credentials.
    """

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        parsed = parse_url(url)
        given = {**options, **parsed.query}
        self._name, self._project = parsed.host or given.get("gcs_bucket"), given.get("gcs_project")
        if not self._name:
            raise StoreMisconfigured("result_backend names no bucket; write gs://BUCKET/PATH or set gcs_bucket")

        try:
            self._ttl_s = float(given.get("gcs_ttl") or 0)
        except ValueError:
            raise StoreMisconfigured("gcs_ttl must be a number of seconds") from None

        path = (parsed.path or given.get("gcs_base_path", "")).strip("/")
        self.prefix = f"{path}/{self.prefix}" if path else self.prefix
        self._bucket: Any = None
        # By default, the client retries for two minutes.
        self._limits = {"timeout": (self.timeout_s, 60), "retry": DEFAULT_RETRY.with_timeout(self.timeout_s)}

        store_id = f"gs://{self._name}/{self.prefix}"
        self.facts = BackendFacts(
            "gcs", shared=True, durability="replicas", expires=False, pushes=False, store_id=store_id
        )

    def _connect(self) -> None:
        endpoint = self.options.get("endpoint_url")
        local = {"client_options": {"api_endpoint": endpoint}, "use_auth_w_custom_endpoint": False} if endpoint else {}
        self._bucket = Client(self._project, **local).bucket(self._name)
        # Reading an object cannot tell a missing bucket from a missing object.
        next(iter(self._keys(f"{self.prefix}celeriac-probe")), None)

    def _disconnect(self) -> None:
        close_pools(self._bucket.client._http)  # noqa: SLF001 - the client has no public name for its session
        self._bucket.client.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        is_login = isinstance(exc, (DefaultCredentialsError, RefreshError))
        return CredentialsMissing if is_login else error_of_status(getattr(exc, "code", None))

    def _get(self, key: str) -> Stored | None:
        while (blob := self._bucket.get_blob(key, **self._limits)) is not None:
            with suppress(exceptions.NotFound):  # this generation was replaced between the two requests
                return Stored(blob.download_as_bytes(**self._limits), blob.generation, expiry_of(blob.metadata))
        return None

    def _set(self, key: str, value: bytes, ttl_s: float | None, **condition: int) -> None:
        blob = self._bucket.blob(key)
        if self._ttl_s > 0 and key.startswith(f"{self.prefix}celery-"):
            ttl_s = self._ttl_s
            blob.custom_time = datetime.now(timezone.utc) + timedelta(seconds=ttl_s)  # for a lifecycle rule
        blob.metadata = expiry_fields(ttl_s)
        blob.upload_from_string(value, **self._limits, **condition)

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        try:
            self._set(key, value, ttl_s, if_generation_match=version or 0)
        except exceptions.PreconditionFailed:
            return False
        return True

    def _delete(self, key: str) -> None:
        with suppress(exceptions.NotFound):
            self._bucket.delete_blob(key, **self._limits)

    def _keys(self, prefix: str) -> Iterable[str]:
        return (blob.name for blob in self._bucket.list_blobs(prefix=prefix, **self._limits))
