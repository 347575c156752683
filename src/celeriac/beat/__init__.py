"""The schedulers, which send periodic tasks when they are due, and `app.schedules`, which lists and changes them.

`StoreScheduler` is the default. `Scheduler`, `PersistentScheduler`, `ScheduleEntry` and `Service` are Celery's
extension points, on which schedulers such as celery-redbeat and django-celery-beat are built.

Read `store_scheduler.py` first. `store.py` has its tables in the state store, and `catalog.py` has `app.schedules`,
whose changes `pending.py` keeps back until Django's transaction commits. The schedules themselves, such as `crontab`,
are in `schedules/`, and `schedules/entries.py` validates the entries of periodic tasks.

Terms
-----

- An entry is *declared* if it is in the app's code. Its runs are the calls that are sent for its due times.
- A *row* is what a table in the state store has under one name. The rows of a table are spread over a fixed number of
  keys, its *table buckets*.
- A row of the table of entries holds either a whole entry or an *entry override*, which changes some fields of the
  declared entry with that name.
- A *run record* is a row of the table of runs. It has the *entry cursor*, the time up to which all runs of the entry
  were sent or left out.
- A *scheduler tick* is one call of a scheduler's method `tick`, which sends the tasks that are due.

Sending a periodic task
-----------------------

Any number of schedulers may run at the same time, so that none is a single point of failure (docs/design/features.md).
`_core/rules/schedule/ticks.py` chooses the runs that are due, and `store_scheduler.py` sends them under a lock.
Without a state store, `entry_locks.py` uses the locks of the broker, if it has any.

If a scheduler dies before it has recorded what it sent, the next one sends those runs again. The worker therefore drops
a run that was sent twice (`worker/child/ticks.py`). It also drops a run that must not overlap with an earlier one,
which holds a key while it runs. A run that is killed cannot free its key, so `worker/node/overlaps.py` does that.
A run that waits for its retry, or is suspended, holds a second key. No process renews that one, so it expires soon
after the run should have gone on.

Each run carries its id, its due time and the name of its key in one header (`_core/model/marks/ticks.py`), which its
retries keep and a signature covers.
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
