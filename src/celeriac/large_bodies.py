"""Where large bodies of messages and results are kept, as settings say."""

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
from celeriac.worker.blobs import Blobs, KvShelf

_FOLDER = "file://"


def blob_bytes_min(conf: Settings) -> int | None:
    """From this size on bodies are put away; None: none are. Raises ImproperlyConfigured if no place is named."""
    least: int | None = conf["task_blob_bytes_min"]
    if least is not None:
        _place(conf)
    return least


def lightener(conf: Settings) -> Callable[[Sequence[Message]], Sequence[Message]] | None:
    """What takes large bodies out of messages; None if they stay there."""
    return None if blob_bytes_min(conf) is None else conf.derived(make_blobs).away


def _place(conf: Settings) -> str:
    place = conf["task_blob_store"]
    if not place:
        raise ImproperlyConfigured(
            "setting task_blob_store is missing: name a folder that all machines share, or the address of a Redis or SQLite"
        )
    return str(place)


def make_blobs(conf: Settings) -> Blobs:
    """The large bodies of an app; nothing is opened before the first one. Raises ImproperlyConfigured."""
    place, clock = _place(conf), SystemClock()
    keep_s = conf.seconds("task_blob_expires_s") or 1.0

    def open_shelf() -> Shelf:
        if "://" not in place or place.startswith(_FOLDER):
            return open_blob_folder(conf.resolve_path(place.removeprefix(_FOLDER)), clock)
        options = {
            "connect_timeout_s": conf.seconds("broker_connection_timeout") or 4.0,
            "base_dir": conf.resolve_path(),
        }
        backend = open_backend_class(place, options, conf["override_backends"] or {})
        if backend is None or not isinstance(backend, Kv):
            raise ImproperlyConfigured(
                f"task_blob_store: {mask_url(place)!r} keeps no keys; name a folder, a Redis or a SQLite"
            )
        backend.open()
        return KvShelf(backend)

    return Blobs(open_shelf, conf["task_blob_bytes_min"] or 1, keep_s, clock)
