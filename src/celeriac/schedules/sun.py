"""The times of solar events, computed by the ``ephem`` package."""

from __future__ import annotations

import importlib
import math
from typing import Any

from celeriac._core.model.advice.extras import install_command
from celeriac._core.model.errors import MissingDependency

SOLAR_EVENTS = {
    "dawn_astronomical": ("next_rising", -18.0),
    "dawn_nautical": ("next_rising", -12.0),
    "dawn_civil": ("next_rising", -6.0),
    "sunrise": ("next_rising", None),
    "solar_noon": ("next_transit", None),
    "sunset": ("next_setting", None),
    "dusk_civil": ("next_setting", -6.0),
    "dusk_nautical": ("next_setting", -12.0),
    "dusk_astronomical": ("next_setting", -18.0),
}
"""By event: ephem's method, and the altitude of the sun's centre in degrees. None is its upper edge at the horizon."""

_REFRACTION_DEGREES = 34 / 60
_POSIX_EPOCH_DAY = 25567.5
"""1 January 1970 on ephem's scale of days."""
_DAY_S = 86400
_WINDOW_S = _DAY_S // 4
_WINDOWS_MAX = 4 * 370


def load_ephem() -> Any:
    """Import ``ephem``. Raises MissingDependency if it is not installed."""
    try:
        return importlib.import_module("ephem")
    except ImportError as exc:
        raise MissingDependency("solar schedules need the package ephem", install_command("solar")) from exc


def next_solar_event(event: str, lat: float, lon: float, after: float) -> float | None:
    """Return the first such event later than `after` in whole POSIX seconds, or None if there is none within a year."""
    ephem = load_ephem()
    method, altitude = SOLAR_EVENTS[event]

    observer = ephem.Observer()
    observer.lat = math.radians(lat)
    observer.lon = math.radians(lon)
    observer.pressure = 0  # refraction is part of the horizon below
    observer.horizon = math.radians(-_REFRACTION_DEGREES if altitude is None else altitude)
    options = {} if altitude is None else {"use_center": True}

    # The result depends slightly on where the search starts, so searches start at fixed times. Otherwise one event
    # could be found twice, a second apart.
    first = int(after // _WINDOW_S)
    for window in range(first, first + _WINDOWS_MAX):
        observer.date = _POSIX_EPOCH_DAY + window * _WINDOW_S / _DAY_S
        try:
            day = getattr(observer, method)(ephem.Sun(), **options)
        except ephem.CircumpolarError:  # polar day or night
            continue

        at = math.floor((day - _POSIX_EPOCH_DAY) * _DAY_S)
        if after < at < (window + 1) * _WINDOW_S:
            return float(at)
    return None
