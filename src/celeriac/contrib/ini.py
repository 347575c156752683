"""Settings from ini files, in which every value is text. Used by the integrations with Pyramid and Pylons."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._settings.defaults import OLD_NAMES, SETTINGS
from celeriac._settings.sources import parse_text
from celeriac.schedules import crontab

_SECRET_SUFFIXES = ("password", "username")
_CONSTANTS = {"true": True, "false": False, "none": None}


def read_sections(sections: Mapping[str, Mapping[str, str]]) -> dict[str, Any]:
    """Return the settings in the sections of an ini file.

    Args:
        sections: The keys and values of each section. ``[celery]`` holds settings, ``[celery:SETTING]`` the items of
            a setting that is a mapping, ``[celerybeat:NAME]`` a periodic task and ``[celeryroute:TASK]`` a route.

    Raises:
        ImproperlyConfigured: A value is invalid.
    """
    settings = dict(parse_setting(key, text) for key, text in sections.get("celery", {}).items())
    for section, items in sections.items():
        kind, _, name = section.partition(":")
        if kind == "celery" and name:
            settings[_setting_name(name)] = _parse_items(items)
        elif kind == "celerybeat" and name:
            settings.setdefault("beat_schedule", {})[name] = _parse_entry(section, items)
        elif kind == "celeryroute" and name:
            route = {key: _parse_value(key, text) if key == "priority" else text for key, text in items.items()}
            settings.setdefault("task_routes", {})[name] = route
    return settings


def parse_setting(key: str, text: str) -> tuple[str, Any]:
    """Return the current name of a setting and its value, which has the type that the setting takes.

    The key may be an old name, in either case. The items of a list are separated by whitespace or commas.

    Raises:
        ImproperlyConfigured: The text is not a valid value of the setting.
    """
    name = _setting_name(key)
    kind = SETTINGS[name].kind if name in SETTINGS else "text"
    if text.lower() == "none" and name in SETTINGS:
        return name, None
    # The kind names the type of a setting's values. "texts" is a list of strings, and a final "?" allows None.
    if kind == "texts":
        return name, text.replace(",", " ").split()
    if isinstance(kind, str) and kind.rstrip("?") in {"any", "map", "priority", "protocol"}:
        return name, _parse_value(name, text)
    return name, parse_text(name, text)


def _setting_name(key: str) -> str:
    return key.lower() if key.lower() in SETTINGS else OLD_NAMES.get(key.upper(), key)


def _parse_items(items: Mapping[str, str]) -> dict[str, Any]:
    return {key: _parse_value(key, text) for key, text in items.items()}


def _parse_value(key: str, text: str) -> Any:
    """Parse a value whose type is not declared: a constant, JSON, or else text."""
    if key.endswith(_SECRET_SUFFIXES):  # these may consist of digits
        return text
    if text.lower() in _CONSTANTS:
        return _CONSTANTS[text.lower()]
    try:
        return json.loads(text)
    except ValueError as error:
        if text.startswith(("{", "[")):
            raise ImproperlyConfigured(f"{key}: the value is not valid JSON: {error}") from error
        return text


def _parse_entry(section: str, items: Mapping[str, str]) -> dict[str, Any]:
    """Return the `beat_schedule` entry for a ``[celerybeat:NAME]`` section."""
    if missing := {"task", "schedule"} - items.keys():
        raise ImproperlyConfigured(f"[{section}]: the key {min(missing)} is missing")

    try:
        entry = _parse_items(items)
        kind = entry.pop("type", "integer")
        schedule = entry["schedule"]
        if kind == "crontab":
            entry["schedule"] = crontab(**schedule)
        elif kind == "timedelta":
            entry["schedule"] = timedelta(**schedule)
        elif kind == "integer":
            entry["schedule"] = float(schedule)
    except (ImproperlyConfigured, TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"[{section}]: invalid schedule or arguments: {error}") from error

    if kind not in {"crontab", "timedelta", "integer"}:
        raise ImproperlyConfigured(f"[{section}]: type must be crontab, timedelta or integer, not {kind!r}")
    return entry
