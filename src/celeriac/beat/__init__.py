"""The scheduler, which sends periodic tasks when they are due.

`StoreScheduler` is the default. `Scheduler`, `PersistentScheduler`, `ScheduleEntry` and `Service` are Celery's
extension points, on which schedulers such as celery-redbeat and django-celery-beat are built.
"""

from celeriac.beat.catalog import EntryInfo, EntryNotFound, Schedules
from celeriac.beat.scheduler import (
    DEFAULT_MAX_INTERVAL,
    BeatLazyFunc,
    PersistentScheduler,
    ScheduleEntry,
    Scheduler,
    SchedulingError,
    event_t,
)
from celeriac.beat.service import Service
from celeriac.beat.store_scheduler import StoreScheduler
from celeriac.schedules.entries import InvalidEntry

__all__ = [
    "DEFAULT_MAX_INTERVAL",
    "BeatLazyFunc",
    "EntryInfo",
    "EntryNotFound",
    "InvalidEntry",
    "PersistentScheduler",
    "ScheduleEntry",
    "Scheduler",
    "Schedules",
    "SchedulingError",
    "Service",
    "StoreScheduler",
    "event_t",
]
