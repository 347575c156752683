"""Replaced methods of the result backend classes, for an app that selects a built-in store by its URL.

Methods that encode become the app's result serializer, so the store keeps its transactions and notifications. Methods
that store need `RedisBackend` to do the storing, and so take effect only on Redis.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any

from celeriac._core.wire.serialization import registry
from celeriac._settings import Settings
from celeriac._settings.addresses import backend_url, has_aliased_backend
from celeriac._settings.serializers import RESULT_SERIALIZER_HOOKS
from celeriac._state import get_current_app
from celeriac.adapters.table import backend_row
from celery._overrides.origin import has_foreign

ENCODING = ("encode", "decode", "_encode")
STORING = (
    "store_result", "_store_result", "encode_result", "prepare_exception", "prepare_value", "_get_result_meta",
    "mark_as_done", "mark_as_failure", "mark_as_retry", "mark_as_revoked", "mark_as_started", "current_task_children",
    "get_task_meta", "_get_task_meta_for", "decode_result", "meta_from_decoded", "exception_to_python",
    "forget", "_forget", "save_group", "_save_group", "restore_group", "_restore_group", "delete_group", "_delete_group",
    "get", "set", "_set", "_set_with_state", "delete", "ensure", "get_key_for_task", "get_key_for_group",
    "prepare_expires", "exception_safe_to_retry", "_params_from_url",
)  # fmt: skip
"""The methods through which a subclass of `BaseBackend` stores and reads results."""

PREFIX = "backend+"
"""With the name of the configured serializer, the name of the one that calls the replaced methods."""


def store_name(conf: Settings) -> str:
    """Return the name of the app's built-in result store, or "" if it has none."""
    return backend_row(backend_url(conf)).name


def celery_class(conf: Settings) -> Any:
    """Return the class that stands for the app's built-in store, or None if a class of its own or no store is set."""
    if "celery.backends.base" not in sys.modules or not store_name(conf):
        return None
    if has_aliased_backend(conf):
        return None
    if store_name(conf) == "redis":
        return importlib.import_module("celery.backends.redis").RedisBackend
    return getattr(sys.modules["celery.backends.base"], "KeyValueStoreBackend", None)


def encodes_through_class(conf: Settings) -> bool:
    """Return whether the methods that encode are replaced, and can be applied."""
    cls = celery_class(conf)
    return cls is not None and has_foreign(cls, ENCODING) and not conf["encryption_keys"]


def stores_through_class(conf: Settings) -> bool:
    """Return whether methods that store are replaced, and the store is one that `RedisBackend` can use."""
    cls = celery_class(conf)
    if cls is None or not backend_url(conf).startswith(("redis://", "rediss://")):
        return False
    return has_foreign(cls, STORING) and not conf["result_backend_transport_options"].get("cluster")


def _wrap_serializer(conf: Settings, name: str) -> str:
    return PREFIX + name if encodes_through_class(conf) else name


def _register_serializer(wanted: str) -> None:
    """Register the serializer with this name or content type, if it is one that calls the replaced methods."""
    # For example, "application/x-backend+json" has the name "backend+json", and wraps "json".
    name = wanted.removeprefix("application/x-")
    inner = registry.SERIALIZERS.get(name.removeprefix(PREFIX))
    if not name.startswith(PREFIX) or inner is None:
        return

    def backend() -> Any:
        app = get_current_app()
        cls = celery_class(app.conf) or sys.modules["celery.backends.base"].KeyValueStoreBackend
        return cls(app=app, serializer=inner.name, accept={inner.content_type})

    registry.register(
        name,
        encoder=lambda value: backend().encode(value),
        decoder=lambda data: backend().decode(data),
        content_type=f"application/x-{name}",
        content_encoding="binary",
    )


RESULT_SERIALIZER_HOOKS.append(_wrap_serializer)
registry.LOOKUP_HOOKS.append(_register_serializer)
