"""The records of runs where several apps declare one entry (docs/design/state.md).

The first app has the record under the entry's `run_key`. Each further app has one whose key ends with its name. The ids
of runs and the lock against overlaps derive from that key. A stored entry, and any in a ``beat_namespace``, has one
record for all apps.
"""

from __future__ import annotations

from collections.abc import Mapping

from celeriac.beat.store import RunRecord, run_key
from celeriac.schedules.entries import PeriodicEntry

_APP_SEPARATOR = "\n\n"


class RunIndex:
    """Rows of the table of runs, by entry.

    The argument `app_name` of its methods is the result of `ScheduleStore.app_of_runs`.
    """

    def __init__(self, records: Mapping[str, RunRecord]) -> None:
        self._records = records
        self._further_keys: dict[str, list[str]] = {}
        for key in records:
            first_key, separator, _ = key.partition(_APP_SEPARATOR)
            if separator:
                self._further_keys.setdefault(first_key, []).append(key)

    def own_key(self, entry: PeriodicEntry, app_name: str | None) -> str:
        r"""Return the key under which an app records the runs of an entry.

        That is ``"nightly\nshop.report"`` for the first app, and ``"nightly\nshop.report\n\nadmin"`` for a further
        one that is named ``admin``.
        """
        first_key = run_key(entry)
        if app_name is None:
            return first_key
        further_key = f"{first_key}{_APP_SEPARATOR}{app_name}"
        if further_key in self._records or is_foreign(self._records.get(first_key), app_name):
            return further_key
        return first_key

    def nearest_key(self, entry: PeriodicEntry, app_name: str | None) -> str:
        """Return `own_key` or, if another app sends the runs instead, the key of the one that is furthest ahead.

        An app without a record may have been renamed, or be a client of the app that runs the scheduler. One that has
        not moved since another continued from it has got its old name back.
        """
        own_key = self.own_key(entry, app_name)
        keys = (own_key, run_key(entry), *self._further_keys.get(run_key(entry), ()))
        records = {key: self._records[key] for key in keys if key in self._records}
        inherited_cursors = {record.inherited_cursor for key, record in records.items() if key != own_key}
        if own_key in records and records[own_key].cursor not in inherited_cursors:
            return own_key
        return max(records, key=lambda key: records[key].cursor, default=own_key)

    def predecessor(self, entry: PeriodicEntry, app_name: str | None) -> RunRecord | None:
        """Return the record under `nearest_key` if it is that of another app."""
        key = self.nearest_key(entry, app_name)
        return None if key == self.own_key(entry, app_name) else self._records[key]

    def nearest(self, entry: PeriodicEntry, app_name: str | None) -> RunRecord | None:
        """Return the record under `nearest_key`."""
        return self._records.get(self.nearest_key(entry, app_name))


def is_foreign(record: RunRecord | None, app_name: str | None) -> bool:
    """Return whether a record is that of another app which declares the same entry."""
    if record is None or record.declared_by is None or app_name is None:
        return False
    return record.declared_by != app_name
