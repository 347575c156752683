"""An alias of `celeriac.schedules`."""

from celeriac.schedules import *  # noqa: F403
from celeriac.schedules import SOLAR_EVENTS, solar

solar._all_events = frozenset(SOLAR_EVENTS)  # noqa: SLF001 - django-celery-beat compares its choices with it
