"""Reading settings from a configuration source: a module, class, object, mapping or dotted name.

A setting has a *canonical* name in lowercase, such as ``task_always_eager``. Many also have an old name, such as
``CELERY_ALWAYS_EAGER``. A *namespace* is a prefix that the settings have in a source that they share with other
software. With the namespace ``CELERY``, as is usual in Django's settings, that setting is written
``CELERY_TASK_ALWAYS_EAGER``.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

from celeriac._core.model.advice.tolerance import get_converter, refuse_or_warn, warn_no_effect
from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.rules.flags import flag_of
from celeriac._settings.defaults import OLD_NAMES, SETTINGS
from celeriac._settings.near_misses import describe_ineffective, find_outside_namespace
from celeriac._settings.validate import check_name, checked_value, is_auto


def resolve(source: Any) -> Any:
    """Import the object named ``pkg.module``, ``pkg.module:attr`` or ``pkg.module.attr``.

    A value that is not a string is returned unchanged. Raises ImportError.
    """
    if not isinstance(source, str):
        return source

    module_name, colon, attribute = source.partition(":")
    if colon:
        return getattr(importlib.import_module(module_name), attribute)

    try:
        return importlib.import_module(source)
    except ModuleNotFoundError as exc:
        # The last part may be an attribute. That is tried only if the named module or its parent is missing, and not if
        # a module that they import is.
        parent, dot, attribute = source.rpartition(".")
        if not dot or exc.name not in {source, parent}:
            raise
        module = importlib.import_module(parent)
        if not hasattr(module, attribute):
            raise
        return getattr(module, attribute)


def outside_namespace(source: Any, namespace: str | None, given: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the name and the advice for each setting of `source` that lacks the prefix, and is not among `given`."""
    if not namespace:
        return []
    names = source if isinstance(source, Mapping) else dir(source)
    return list(find_outside_namespace(names, namespace.rstrip("_") + "_", given))


def read_source(source: Any, namespace: str | None = None) -> dict[str, Any]:
    """Return the validated settings of `source` by their canonical names.

    With a namespace, only keys with that prefix are read, unless the compatibility package is in use.

    Raises:
        ImproperlyConfigured: A value has the wrong type, a name is misspelled, or old and new names are mixed.
    """
    keys = read_keys(source, namespace)
    if not namespace:
        reject_mixed_styles(keys)
    elif get_converter() is not None:  # the compatibility package is in use
        keys = {**dict(_items_beside_namespace(source, namespace, keys)), **keys}

    settings: dict[str, Any] = {}
    for _, name, value in iter_settings(keys):
        check_name(name)
        settings[name] = checked_value(name, value)

    if unread := outside_namespace(source, namespace, settings):
        warn_no_effect(describe_ineffective(unread))

    if settings.get("timezone") is None:
        zone = getattr(source, "TIME_ZONE", None)  # from Django's settings
        if isinstance(zone, str):
            settings["timezone"] = zone
    return settings


def _items_beside_namespace(source: Any, namespace: str, given: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the settings that are not `given` in the namespace, but under their plain or old name. Celery reads those."""
    for key in source if isinstance(source, Mapping) else dir(source):
        name = OLD_NAMES.get(key, key)
        if name not in SETTINGS or name in given:
            continue
        if key != name:
            text = f"setting {key} has an old name; write {namespace.rstrip('_')}_{name.upper()}"
            refuse_or_warn(ImproperlyConfigured(text), "it takes effect")
        yield name, source[key] if isinstance(source, Mapping) else getattr(source, key)


def read_keys(source: Any, namespace: str | None = None) -> dict[str, Any]:
    """Return the items of `source`. With a namespace, return only the prefixed ones, unprefixed and in lowercase."""
    if not namespace:
        return dict(_items(source))
    prefix = namespace.rstrip("_") + "_"
    keys = {key[len(prefix) :]: value for key, value in _items(source, prefix)}
    return {key.lower() if key.lower() in SETTINGS or key.isupper() else key: keys[key] for key in keys}


def iter_settings(keys: Mapping[str, Any]) -> Iterator[tuple[str, str, Any]]:
    """Yield ``(name as written, canonical name, value)`` for each setting."""
    for key, value in keys.items():
        name = key if key in SETTINGS else OLD_NAMES.get(key, key)
        if name not in SETTINGS:
            if callable(value) or isinstance(value, ModuleType):
                continue  # functions and imports of a configuration module are not settings
        elif name != key and name in keys:
            continue  # both spellings are present; the new one wins
        yield key, name, value


def _items(source: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the items whose names start with `prefix`. Others are not accessed, as Django's settings may warn or raise."""
    if isinstance(source, Mapping):
        yield from ((name, value) for name, value in source.items() if name.startswith(prefix))
        return
    for name in dir(source):
        if not name.startswith(prefix) or name.startswith("_"):
            continue
        # While Django's settings are overridden, they list lowercase names that cannot be read.
        if name.isupper() or name in SETTINGS or hasattr(source, name):
            yield name, getattr(source, name)


def reject_mixed_styles(keys: Mapping[str, Any]) -> None:
    """Raise ImproperlyConfigured, listing the names to change, if old-style and new-style names are mixed."""
    # A setting that is given under both of its names counts for neither style.
    old = [key for key in keys if key in OLD_NAMES and OLD_NAMES[key] not in keys]
    new = [key for key in keys if key in SETTINGS and not any(OLD_NAMES.get(other) == key for other in keys)]
    if old and new:
        lines = "\n".join(f"  {key} -> {OLD_NAMES[key]}" for key in sorted(old))
        raise ImproperlyConfigured(
            f"settings of old and new style are mixed ({', '.join(sorted(new))} are new). Rename these:\n{lines}"
        )


_TYPED = re.compile(r"^\((\w+)\)(.*)$", re.DOTALL)


def parse_text(name: str, text: str) -> Any:
    """Parse a command-line value for the setting `name`. A prefix such as ``(int)`` sets the type explicitly.

    Raises:
        ImproperlyConfigured: The text is not a valid value of that type.
    """
    typed = _TYPED.match(text)
    kind = typed.group(1) if typed else _kind_of(name)
    text = typed.group(2) if typed else text

    try:
        if kind in {"bool", "flag"}:
            return flag_of(text.strip())
        if kind in {"int", "count", "positive", "protocol"}:
            return int(text)
        if kind == "concurrency":
            return text if is_auto(text) else int(text)
        if kind in {"mode", "priority"}:
            return int(text) if text.isdigit() else text
        if kind in {"float", "number", "factor", "secs", "finite secs", "positive secs", "secs by name"}:
            return float(text) if not text.lstrip("-").isdigit() else int(text)
        if kind in {"list", "tuple", "texts"}:
            return [item.strip() for item in text.split(",") if item.strip()]
    except ValueError as exc:
        raise ImproperlyConfigured(f"setting {name}: {text!r} is not a valid value of type {kind}") from exc
    return text


def _kind_of(name: str) -> str:
    setting = SETTINGS.get(name)
    return setting.kind.rstrip("?") if setting is not None and isinstance(setting.kind, str) else "text"
