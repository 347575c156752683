"""The names that a module of Celery only imports, such as ``timedelta`` in `celery.schedules`.

Programs import them from there too, often because an editor has suggested it. ``imported_names.json`` has the *home* of
each, which is where Celery's module gets it from: ``{"celery.schedules": {"timedelta": "datetime:timedelta"}}``.
`scripts/celery_surface.py` generates that table.
"""

from __future__ import annotations

import json
import sys
from functools import cache
from pathlib import Path


@cache
def _table() -> dict[str, dict[str, str]]:
    table: dict[str, dict[str, str]] = json.loads(Path(__file__).with_name("imported_names.json").read_bytes())
    return table


def home_of(dotted_name: str) -> str | None:
    """Return the home of a name as ``module`` or ``module:name``, or None if it has none or its module defines it here."""
    module_name, _, name = dotted_name.rpartition(".")
    module = sys.modules.get(module_name)
    if name.startswith("__") or (module is not None and name in vars(module)):
        return None
    return _table().get(module_name, {}).get(name)
