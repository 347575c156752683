"""An alias of `celeriac.schedules`."""

from celeriac.schedules import *  # noqa: F403
from celeriac.schedules import solar
from celeriac.schedules.sun import SOLAR_EVENTS

solar._all_events = frozenset(SOLAR_EVENTS)  # type: ignore[attr-defined]  # noqa: SLF001 - django-celery-beat compares its choices with it
