"""The names that a module of Celery only imports, such as ``timedelta`` in `celery.schedules`.

Programs import them from there too, often because an editor has suggested it. ``imported_names.json`` has the *home* of
each, which is where Celery's module gets it from: ``{"celery.schedules": {"timedelta": "datetime:timedelta"}}``.
A module's ``logger`` is in it too, with a home such as ``logger celery.pool``. `scripts/celery_surface.py` generates that
table.
"""

from __future__ import annotations

import importlib
import json
import logging
import sys
from functools import cache, reduce
from pathlib import Path
from typing import Any

_LOGGER_PREFIX = "logger "


@cache
def _table() -> dict[str, dict[str, str]]:
    table: dict[str, dict[str, str]] = json.loads(Path(__file__).with_name("imported_names.json").read_bytes())
    return table


def home_of(dotted_name: str) -> str | None:
    """Return the home of a name, or None if it has none or its module defines it here."""
    module_name, _, name = dotted_name.rpartition(".")
    module = sys.modules.get(module_name)
    if name.startswith("__") or (module is not None and name in vars(module)):
        return None
    return _table().get(module_name, {}).get(name)


def resolve(home: str) -> Any:
    """Return the object at a home: a module (``os``), a dotted name in one (``datetime:timedelta``), or a logger."""
    if home.startswith(_LOGGER_PREFIX):
        return logging.getLogger(home.removeprefix(_LOGGER_PREFIX))

    module, _, name = home.partition(":")
    if not name:
        return importlib.import_module(module)
    parts = name.split(".")
    return reduce(getattr, parts, __import__(module, fromlist=parts[:1]))  # the name may be a submodule
