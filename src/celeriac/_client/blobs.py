"""Offloading of large message and result bodies to the blob store that the settings name.

Messages and records carry a reference based on the content's hash. There are no reference counts that a killed process
could leave wrong. Instead, each blob has a lifetime that restarts whenever it is sent, and whenever it is read after
half of the lifetime has passed.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Sequence

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.errors import DecodeError, ImproperlyConfigured
from celeriac._core.model.message import Message, Record
from celeriac._core.model.ports import BlobStore, Clock, KvStore
from celeriac._core.model.stores.blobs import BLOB
from celeriac._core.model.stores.urls import mask_url
from celeriac._core.model.times.clock import SystemClock
from celeriac._settings import Settings
from celeriac._settings.adapters import make_store
from celeriac._settings.addresses import blob_folder
from celeriac.adapters.registry import open_blob_folder

BLOB_PREFIX = "celeriac-blob-"
_KEY_CHARS = 64


class BlobReference(Struct, frozen=True, omit_defaults=True):
    """The reference that is sent in place of a large body."""

    blob: str
    """The SHA-256 of the body, in hexadecimal."""
    bytes: int
    content_type: str
    content_encoding: str = "utf-8"
    keep_s: int | None = None
    """The lifetime in seconds. It is part of the key, so a short-lived copy cannot cut the life of a long-lived one."""
    until: float | None = None
    """The POSIX time at which the blob expires unless it is used again."""

    @property
    def key(self) -> str:
        """The key of the blob in the store."""
        return f"{self.blob}-{self.keep_s or 'ever'}"


def _hash(data: bytes) -> str:
    from hashlib import sha256  # few programs need it

    return sha256(data).hexdigest()


class KvBlobStore:
    """A blob store on top of a key-value store."""

    def __init__(self, kv: KvStore) -> None:
        self._kv = kv

    def put(self, key: str, data: bytes, keep_s: float | None) -> None:
        """Store a blob and restart its lifetime."""
        self._kv.set(BLOB_PREFIX + key, data, keep_s)

    def get(self, key: str) -> bytes | None:
        """Return a blob, or None if it is absent or has expired."""
        return self._kv.get_many([BLOB_PREFIX + key])[0]


class BlobOffloader:
    """An implementation of `BodyOffloader` on a blob store, which each process opens on first use.

    Args:
        open_store: Opens the blob store.
        bytes_min: The size in bytes from which a body is offloaded.
        keep_s: The lifetime of message bodies in seconds. The body of a result lives as long as the result.
        clock: The clock for expiry times.
    """

    def __init__(self, open_store: Callable[[], BlobStore], bytes_min: int, keep_s: float, clock: Clock) -> None:
        self._open_store = open_store
        self._bytes_min = bytes_min
        self._keep_s = max(1, math.ceil(keep_s))
        self._clock = clock
        self._opened: tuple[int, BlobStore] | None = None
        """The id of the process that has opened the store, and the store. A forked child opens its own."""

    def _store(self) -> BlobStore:
        if self._opened is not None:
            opened_by_pid, store = self._opened
            if opened_by_pid == os.getpid():
                return store
        # Two threads may both open a store at first; the later one is kept.
        store = self._open_store()
        self._opened = (os.getpid(), store)
        return store

    def offload_messages(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Store the large bodies and return the messages with references in their place."""
        if all(len(message.body) < self._bytes_min for message in messages):
            return messages
        return [self._offload(message) for message in messages]

    def _offload(self, message: Message) -> Message:
        # Without a task header, the task name is in the body, where nodes must be able to read it.
        if len(message.body) < self._bytes_min or message.content_type == BLOB or b'"task"' not in message.headers:
            return message
        wait_s = 0.0 if message.eta_at is None else max(0.0, message.eta_at - self._clock.wall())
        # The blob has to outlast the delay of its message by the usual lifetime. The lifetime is part of the blob's
        # key, so its factor is rounded up to a power of two: calls with many different delays then share few blobs.
        keep_s = self._keep_s * 2 ** math.ceil(math.log2(1 + wait_s / self._keep_s))
        body = self._put(message.body, message.content_type, message.content_encoding, keep_s)
        return replace(message, body=body, content_type=BLOB, content_encoding="utf-8")

    def restore_message(self, message: Message) -> Message:
        """Return the message with its original body."""
        if message.content_type != BLOB:
            return message
        reference, body = self._get(message.body, "the arguments")
        kind = reference.content_type
        charset = reference.content_encoding
        return replace(message, body=body, content_type=kind, content_encoding=charset)

    def offload_bytes(self, data: bytes) -> bytes | None:
        """Store data if it is large, for as long as a message body, and return the reference to it. Else return None."""
        return None if len(data) < self._bytes_min else self._put(data, "", "binary", self._keep_s)

    def restore_bytes(self, reference: bytes) -> bytes:
        """Return the data of a reference from `offload_bytes`."""
        _, data = self._get(reference, "the result")
        return data

    def offload_record(self, record: Record) -> Record:
        """Store the payload if it is large, and return the record to write to the backend."""
        if len(record.payload) < self._bytes_min or record.content_type == BLOB:
            return record
        keep_s = None if record.expires_s is None else max(1, math.ceil(record.expires_s))
        return replace(
            record, payload=self._put(record.payload, record.content_type, "binary", keep_s), content_type=BLOB
        )

    def restore_record(self, record: Record) -> Record:
        """Return the record with its original payload."""
        if record.content_type != BLOB:
            return record
        reference, payload = self._get(record.payload, "the result")
        return replace(record, payload=payload, content_type=reference.content_type)

    def _put(self, data: bytes, content_type: str, content_encoding: str, keep_s: int | None) -> bytes:
        until = None if keep_s is None else self._clock.wall() + keep_s
        reference = BlobReference(
            blob=_hash(data),
            bytes=len(data),
            content_type=content_type,
            content_encoding=content_encoding,
            keep_s=keep_s,
            until=until,
        )
        self._store().put(reference.key, data, keep_s)
        return msgspec.json.encode(reference)

    def _get(self, encoded: bytes, subject: str) -> tuple[BlobReference, bytes]:
        reference = _decode_reference(encoded)
        data = self._store().get(reference.key)
        if data is None:
            raise DecodeError(
                f"{subject} ({reference.bytes} bytes) cannot be found in the blob store under {reference.key}: "
                "sender and reader need the same task_blob_store, and blobs expire after task_blob_expires_s"
            )
        if _hash(data) != reference.blob:
            raise DecodeError(f"{subject} in the blob store failed the checksum test: {reference.key} was changed")

        # Storing a blob again extends its life, which is done once less than half of it is left.
        keep_s = reference.keep_s
        until = reference.until
        if keep_s is not None and until is not None and until - self._clock.wall() < keep_s / 2:
            self._store().put(reference.key, data, keep_s)
        return reference, data


def _decode_reference(encoded: bytes) -> BlobReference:
    try:
        reference = msgspec.json.decode(encoded, type=BlobReference)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise DecodeError(f"the reference to a large body cannot be read: {exc}") from None
    blob = reference.blob
    if len(blob) != _KEY_CHARS or not set(blob) <= set("0123456789abcdef") or (reference.keep_s or 1) < 1:
        raise DecodeError(f"{blob[:_KEY_CHARS]!r} is not a valid reference to a large body")
    return reference


def blob_bytes_min(conf: Settings) -> int | None:
    """Return the size in bytes from which bodies go to the blob store, or None if offloading is off.

    Raises:
        ImproperlyConfigured: A size is set but `task_blob_store` is not.
    """
    bytes_min: int | None = conf["task_blob_bytes_min"]
    if bytes_min is not None:
        _store_location(conf)
    return bytes_min


def make_body_offloader(conf: Settings) -> Callable[[Sequence[Message]], Sequence[Message]] | None:
    """Return the function that moves large message bodies to the blob store, or None if offloading is off."""
    return None if blob_bytes_min(conf) is None else conf.derived(make_blobs).offload_messages


def _store_location(conf: Settings) -> str:
    location = conf["task_blob_store"]
    if not location:
        raise ImproperlyConfigured(
            "setting task_blob_store is missing: set it to a directory that all machines share, or a Redis, SQLite or S3 URL"
        )
    return str(location)


def make_blobs(conf: Settings) -> BlobOffloader:
    """Return the app's blob storage, which is opened on first use. Raises ImproperlyConfigured."""
    location = _store_location(conf)
    clock = SystemClock()
    keep_s = conf.seconds("task_blob_expires_s") or 1.0

    def open_store() -> BlobStore:
        if (folder := blob_folder(conf)) is not None:
            return open_blob_folder(folder, clock)
        backend = make_store(conf, location)
        if backend is None or backend.kv is None:
            raise ImproperlyConfigured(
                f"task_blob_store: {mask_url(location)!r} is not a key-value store; use a directory, Redis, SQLite or S3"
            )
        backend.open()
        return KvBlobStore(backend.kv)

    return BlobOffloader(open_store, conf["task_blob_bytes_min"] or 1, keep_s, clock)
