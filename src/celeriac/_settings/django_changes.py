"""Notice of changes to Django's settings, which tests make after an app has read them. It does not import Django.

Django's signal ``setting_changed`` is not sent for a deleted setting, a plain assignment or a mock. All of those, and
``override_settings`` too, assign or delete an attribute of ``django.conf.settings``, so these two operations are wrapped.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from functools import cache, wraps
from typing import Any

from celeriac._settings.defaults import OLD_NAMES, SETTINGS

_MISSING = object()
_NOT_OF_CONNECTIONS = ("task_", "worker_", "beat_", "timezone", "enable_utc", "imports", "include")
_OF_CONNECTIONS = ("task_blob_", "task_default_priority", "task_send_sent_event", "worker_lease_s")
"""The exceptions to `_NOT_OF_CONNECTIONS`. Both are beginnings of names."""


@cache
def watch_settings(on_change: Callable[[object, set[str]], None]) -> None:
    """Call `on_change` with Django's settings and the names that differ, after each change. Idempotent."""
    settings_class = sys.modules["django.conf"].LazySettings

    def watched(change: Callable[..., None]) -> Callable[..., None]:
        @wraps(change)
        def change_and_notify(settings: object, *args: Any) -> None:
            before = _values(settings)
            change(settings, *args)
            after = _values(settings)
            keys = {key for key in before | after if before.get(key, _MISSING) is not after.get(key, _MISSING)}
            on_change(settings, keys)

        return change_and_notify

    settings_class.__setattr__ = watched(settings_class.__setattr__)
    settings_class.__delattr__ = watched(settings_class.__delattr__)


def _values(settings: object) -> dict[str, object]:
    holder = vars(settings).get("_wrapped")  # reading through `settings` would load them, and may warn or raise
    return {key: getattr(holder, key, _MISSING) for key in dir(holder) if key.isupper()}


def setting_names(keys: Iterable[str], namespace: str | None) -> set[str]:
    """Return the names of the app's settings that may come from these settings of Django."""
    prefix = f"{namespace.rstrip('_')}_" if namespace else ""
    names = set()
    for key in keys:
        if key == "TIME_ZONE":
            names.add("timezone")
        if key in OLD_NAMES:
            names.add(OLD_NAMES[key])
        if key.startswith(prefix):
            names.add(key.removeprefix(prefix).lower())
    return names


def affects_connections(name: str) -> bool:
    """Return whether a setting may be read when a broker or a store is opened."""
    return name in SETTINGS and (name.startswith(_OF_CONNECTIONS) or not name.startswith(_NOT_OF_CONNECTIONS))
