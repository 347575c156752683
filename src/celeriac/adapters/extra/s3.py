"""The Amazon S3 result backend: ``s3://`` with the ``s3_*`` settings, on boto3. One object per key, as in Celery."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_url
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.base.key_value import AtomicKeyValueBackend, Stored
from celeriac.adapters.simple import aws
from celeriac.adapters.simple.stored_fields import expiry_fields, expiry_of

_LOST_RACE = {"PreconditionFailed", "ConditionalRequestConflict", "NoSuchKey"}


class S3Backend(AtomicKeyValueBackend):
    """Results in an existing bucket. The server must support ``If-Match`` and ``If-None-Match`` on writes."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        self._bucket, path = options.get("s3_bucket"), options.get("s3_base_path", "")
        if options.get("bucket_in_url") and (parsed := parse_url(url)).host:  # Celery ignores a result backend's URL
            self._bucket, path = parsed.host, parsed.path and f"{parsed.path.rstrip('/')}/"
        if not self._bucket:
            raise StoreMisconfigured("s3_bucket is not set; set it to the name of an existing bucket")
        self.prefix = path + self.prefix
        self._client: Any = None
        store_id = f"s3://{options.get('s3_endpoint_url', '')}/{self._bucket}/{self.prefix}"
        self.facts = BackendFacts(
            "s3", shared=True, durability="replicas", expires=False, pushes=False, store_id=store_id
        )

    def _connect(self) -> None:
        self._client = aws.make_client(
            "s3",
            self.options.get("s3_endpoint_url"),
            self.timeout_s,
            region_name=self.options.get("s3_region"),
            aws_access_key_id=self.options.get("s3_access_key_id"),
            aws_secret_access_key=self.options.get("s3_secret_access_key"),
        )
        self._get(f"{self.prefix}celeriac-probe")

    def _disconnect(self) -> None:
        self._client.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return aws.classify(exc)

    def _get(self, key: str) -> Stored | None:
        try:
            found = self._client.get_object(Bucket=self._bucket, Key=key)
        except self._client.exceptions.NoSuchKey:
            return None
        metadata = {name.lower(): value for name, value in found["Metadata"].items()}
        return Stored(found["Body"].read(), found["ETag"], expiry_of(metadata))

    def _set(self, key: str, value: bytes, ttl_s: float | None, **condition: str) -> None:
        self._client.put_object(Bucket=self._bucket, Key=key, Body=value, Metadata=expiry_fields(ttl_s), **condition)

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        try:
            self._set(key, value, ttl_s, **({"IfNoneMatch": "*"} if version is None else {"IfMatch": version}))
        except self._client.exceptions.ClientError as exc:
            if aws.error_code(exc) in _LOST_RACE:
                return False
            raise
        return True

    def _delete(self, key: str) -> None:
        self._client.delete_object(Bucket=self._bucket, Key=key)

    def _keys(self, prefix: str) -> Iterator[str]:
        for page in self._client.get_paginator("list_objects_v2").paginate(Bucket=self._bucket, Prefix=prefix):
            yield from (each["Key"] for each in page.get("Contents", ()))
