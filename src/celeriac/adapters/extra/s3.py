"""The Amazon S3 result backend: ``s3://`` with the ``s3_*`` settings, on boto3. One object per key, as in Celery.

Compatible servers differ in their conditional writes. Some take the tag in ``If-Match`` only with its quotes, some only
without them, and some ignore all conditions. Unless the server is Amazon's, a process tests that on a key of its own
before its first conditional write. Opening the store and reading never do, so they need no right to write.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import Any

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.stores.facts import BackendFacts
from celeriac._core.model.stores.urls import parse_url
from celeriac.adapters.base.errors import StoreDenied, StoreMisconfigured, StoreThrottled
from celeriac.adapters.base.key_value import KV_PREFIX, AtomicKeyValueBackend, KeyValueBackend, Stored
from celeriac.adapters.simple import aws
from celeriac.adapters.simple.stored_fields import expiry_fields, expiry_of

_LOST_RACE = {"PreconditionFailed", "ConditionalRequestConflict", "NoSuchKey"}
_AMAZON = re.compile(r"https://([\w-]+\.)*s3[\w.-]*\.amazonaws\.com(\.cn)?/?")
_WRONG_TAG = f'"{"0" * 32}"'
_PROBE_KEEP_S = 60.0
_NO_CONDITIONS = (
    "the S3 server does not support conditional writes, which chords and state_backend need; use another store for them"
)


class _Conditions(Enum):
    """How a server takes the conditions of a write."""

    QUOTED = auto()
    UNQUOTED = auto()
    UNSUPPORTED = auto()

    def if_match(self, tag: str) -> str:
        """Return the value of ``If-Match`` for an ETag, such as ``"9b2cf535"``."""
        bare = tag.strip('"')
        return bare if self is _Conditions.UNQUOTED else f'"{bare}"'


class S3Backend(AtomicKeyValueBackend):
    """Results in an existing bucket. Without conditional writes, the atomic operations of `kv` are refused."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        super().__init__(url, options)
        self._bucket, path = options.get("s3_bucket"), options.get("s3_base_path", "")
        if options.get("bucket_in_url") and (parsed := parse_url(url)).host:  # Celery ignores a result backend's URL
            self._bucket, path = parsed.host, parsed.path and f"{parsed.path.rstrip('/')}/"
        if not self._bucket:
            raise StoreMisconfigured("s3_bucket is not set; set it to the name of an existing bucket")
        self.prefix = path + self.prefix
        self._client: Any = None
        self._conditions: _Conditions | None = None
        """None until the server is tested."""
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
        if _AMAZON.fullmatch(self._client.meta.endpoint_url):
            self._conditions = _Conditions.QUOTED

    def _disconnect(self) -> None:
        self._client.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return aws.classify(exc)

    def notices(self) -> Sequence[str]:
        """Return a warning if the server has no conditional writes."""
        with suppress(CeleriacError):  # the first write tests it again
            if self._find_conditions() is _Conditions.UNSUPPORTED:
                return [_NO_CONDITIONS]
        return ()

    # ---------------------------------------------------------------- conditions

    def _find_conditions(self) -> _Conditions:
        with self._calling():
            if self._conditions is None:
                key = f"{self.prefix}{KV_PREFIX}probe-{uuid.uuid4().hex}"
                try:
                    self._conditions = self._test_conditions(key)
                except self._client.exceptions.ClientError as exc:
                    if aws.error_code(exc) != "NotImplemented":
                        raise
                    self._conditions = _Conditions.UNSUPPORTED

                with suppress(Exception):  # otherwise the cleanup deletes it
                    self._delete(key)
            return self._conditions

    def _test_conditions(self, key: str) -> _Conditions:
        """Write a new key, and find the form of tag with which a wrong condition fails and a right one holds."""
        tag = self._put(key, b"", _PROBE_KEEP_S)
        if self._put_if(key, b"", _PROBE_KEEP_S, IfNoneMatch="*"):
            return _Conditions.UNSUPPORTED

        for form in (_Conditions.QUOTED, _Conditions.UNQUOTED):
            is_ignored = self._put_if(key, b"", _PROBE_KEEP_S, IfMatch=form.if_match(_WRONG_TAG))
            if not is_ignored and self._put_if(key, b"", _PROBE_KEEP_S, IfMatch=form.if_match(tag)):
                return form
        return _Conditions.UNSUPPORTED

    def _update(
        self, key: str, change: Callable[[Stored | None], tuple[bytes, float | None] | None], probably_absent: bool
    ) -> bool:
        """Update a key atomically. On a server that cannot, refuse that for `kv`, and write a result after a read."""
        if key.startswith(self.prefix + KV_PREFIX):
            if self._find_conditions() is _Conditions.UNSUPPORTED:
                raise StoreMisconfigured(_NO_CONDITIONS)
            return super()._update(key, change, probably_absent)

        # A user may have rights only on results, and a server may limit the writes to one key. Results work anyway.
        with suppress(StoreDenied, StoreThrottled):
            self._find_conditions()
        if self._conditions is _Conditions.UNSUPPORTED:
            return KeyValueBackend._update(self, key, change, probably_absent)  # noqa: SLF001 - our base class
        return super()._update(key, change, probably_absent)

    # ---------------------------------------------------------------- objects

    def _get(self, key: str) -> Stored | None:
        try:
            found = self._client.get_object(Bucket=self._bucket, Key=key)
        except self._client.exceptions.NoSuchKey:
            return None
        metadata = {name.lower(): value for name, value in found["Metadata"].items()}
        return Stored(found["Body"].read(), found["ETag"], expiry_of(metadata))

    def _set(self, key: str, value: bytes, ttl_s: float | None) -> None:
        self._put(key, value, ttl_s)

    def _set_if(self, key: str, value: bytes, ttl_s: float | None, version: Any) -> bool:
        if version is None:
            return self._put_if(key, value, ttl_s, IfNoneMatch="*")
        return self._put_if(key, value, ttl_s, IfMatch=(self._conditions or _Conditions.QUOTED).if_match(version))

    def _put(self, key: str, value: bytes, ttl_s: float | None, **condition: str) -> str:
        """Write an object, and return its ETag."""
        metadata = expiry_fields(ttl_s)
        answer = self._client.put_object(Bucket=self._bucket, Key=key, Body=value, Metadata=metadata, **condition)
        return str(answer.get("ETag", ""))

    def _put_if(self, key: str, value: bytes, ttl_s: float | None, **condition: str) -> bool:
        try:
            self._put(key, value, ttl_s, **condition)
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
