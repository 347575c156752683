"""The names of the events for which durable tasks wait."""

from __future__ import annotations

from celeriac._client.protocols import AppLike
from celeriac._features.durable.journals.index import read_journals, scan_index
from celeriac._features.durable.rules.admission import delay_s

_JOURNALS_MAX = 1000


def awaited_events(app: AppLike) -> list[str]:
    """Return those of the latest open tasks, including called ones, in alphabetical order. Raises as `scan_index` does."""
    entries = scan_index(app, None, _JOURNALS_MAX, newest_first=True)
    now = app._celeriac.times.wall()

    names: set[str] = set()
    for stored in read_journals(app, entries, set()).values():
        wait = stored.journal.wait
        if wait is not None and delay_s(stored.journal, wait, now) > 0:
            names.update(wait.events)
    return sorted(names)
