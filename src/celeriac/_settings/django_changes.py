"""Notice of changes to Django's settings, which tests make after an app has read them. It does not import Django.

Django's signal ``setting_changed`` is not sent for a deleted setting, a plain assignment or a mock. All of those, and
``override_settings`` too, assign or delete an attribute of ``django.conf.settings``, so these two operations are
watched.

From version 6.1 on, Django warns of an assignment to a deprecated setting unless the calling frame is its own. A
wrapper around its methods would be that frame, so ours are in a base class, which Django's methods call after that
check.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache

from celeriac._settings.defaults import OLD_NAMES, SETTINGS

_MISSING = object()
_NOT_OF_CONNECTIONS = ("task_", "worker_", "beat_", "timezone", "enable_utc", "imports", "include")
_OF_CONNECTIONS = ("task_blob_", "task_default_priority", "task_send_sent_event", "worker_lease_s")
"""The exceptions to `_NOT_OF_CONNECTIONS`. Both are beginnings of names."""
_last_values: dict[int, dict[str, object]] = {}
"""By the `id` of a watched settings object: its values at the last change. Django clears it before it calls us."""


def watch_settings(settings: object, on_change: Callable[[object, set[str]], None]) -> None:
    """Call `on_change` with Django's settings and the names that differ, after each change. Idempotent."""
    _last_values.setdefault(id(settings), _values(settings))
    _add_base_class(on_change)


@cache
def _add_base_class(on_change: Callable[[object, set[str]], None]) -> None:
    settings_class = sys.modules["django.conf"].LazySettings
    (base,) = settings_class.__bases__

    class WatchedSettings(base):  # type: ignore[misc, valid-type]  # Django is not imported here
        def __setattr__(self, name: str, value: object) -> None:
            with _without_second_warning(name):
                super().__setattr__(name, value)
            _report_change(self, on_change)

        def __delattr__(self, name: str) -> None:
            super().__delattr__(name)
            self.__dict__.pop(name, None)  # Django would drop its cached value only after the report
            _report_change(self, on_change)

    settings_class.__bases__ = (WatchedSettings,)


@contextmanager
def _without_second_warning(name: str) -> Iterator[None]:
    """Django checks an overridden setting twice. The first check has seen the true caller, and the second would see us."""
    if not name.isupper():
        yield
        return

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


def _report_change(settings: object, on_change: Callable[[object, set[str]], None]) -> None:
    before = _last_values.get(id(settings))
    if before is None:
        return

    after = _values(settings)
    _last_values[id(settings)] = after
    on_change(settings, {key for key in before | after if before.get(key, _MISSING) is not after.get(key, _MISSING)})


def _values(settings: object) -> dict[str, object]:
    wrapped = vars(settings).get("_wrapped")  # reading through `settings` would load them, and may warn or raise
    return {key: getattr(wrapped, key, _MISSING) for key in dir(wrapped) if key.isupper()}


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
