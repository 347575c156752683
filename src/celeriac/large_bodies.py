"""Construction of the blob store for large message and result bodies from the settings."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from celeriac.catalogue import open_backend_class, open_blob_folder
from celeriac.model.clock import SystemClock
from celeriac.model.errors import ImproperlyConfigured
from celeriac.model.large import Shelf
from celeriac.model.message import Message
from celeriac.model.ports import Kv
from celeriac.model.urls import mask_url
from celeriac.settings import Settings
from celeriac.worker.blobs import BlobOffloader, KvBlobStore

_FOLDER = "file://"


def blob_bytes_min(conf: Settings) -> int | None:
    """Return the size in bytes from which bodies go to the blob store, or None if offloading is off.

    Raises:
        ImproperlyConfigured: A size is set but `task_blob_store` is not.
    """
    least: int | None = conf["task_blob_bytes_min"]
    if least is not None:
        _store_location(conf)
    return least


def make_body_offloader(conf: Settings) -> Callable[[Sequence[Message]], Sequence[Message]] | None:
    """Return the function that moves large message bodies to the blob store, or None if offloading is off."""
    return None if blob_bytes_min(conf) is None else conf.derived(make_blobs).away


def _store_location(conf: Settings) -> str:
    location = conf["task_blob_store"]
    if not location:
        raise ImproperlyConfigured(
            "setting task_blob_store is missing: set it to a directory that all machines share, or a Redis or SQLite URL"
        )
    return str(location)


def make_blobs(conf: Settings) -> BlobOffloader:
    """Return the app's blob storage, which is opened on first use. Raises ImproperlyConfigured."""
    location, clock = _store_location(conf), SystemClock()
    keep_s = conf.seconds("task_blob_expires_s") or 1.0

    def open_store() -> Shelf:
        if "://" not in location or location.startswith(_FOLDER):
            return open_blob_folder(conf.resolve_path(location.removeprefix(_FOLDER)), clock)
        options = {
            "connect_timeout_s": conf.seconds("broker_connection_timeout") or 4.0,
            "base_dir": conf.resolve_path(),
        }
        backend = open_backend_class(location, options, conf["override_backends"] or {})
        if backend is None or not isinstance(backend, Kv):
            raise ImproperlyConfigured(
                f"task_blob_store: {mask_url(location)!r} is not a key-value store; use a directory, Redis or SQLite"
            )
        backend.open()
        return KvBlobStore(backend)

    return BlobOffloader(open_store, conf["task_blob_bytes_min"] or 1, keep_s, clock)
