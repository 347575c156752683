"""Keeping the pause of an entry whose name changes with a deploy.

An operator pauses the entry ``shop.report``, and the pause is stored under that name. A deploy then renames its task to
``reports.daily``. An entry without a name of its own is named after its task, so the scheduler now finds an entry
``reports.daily`` without a pause, and would start to send it.

The new code does not say that the two are the same entry, so they are matched by their schedules:

1. Whenever a declared entry is changed in the store, `record_origin` stores its `EntryOrigin`. That has the fingerprint
   of its schedule in the code, and its siblings, which are the entries that have the same schedule at that time.
2. When a scheduler starts, `carry_over_pauses` looks for paused entries that have an origin and are no longer in the
   code. It compares each with the entries that are declared now:

| The declared entry | Conclusion | Takes over the pause |
|---|---|---|
| Has another schedule. | It is another entry. | No |
| Is one of the siblings. | It existed beside the paused entry. | No |
| Has a stored change or a run record. | It is not new. | No |
| Is any other, with the same schedule. | It is the paused entry, renamed. | Yes, with a warning |

Only the pause is taken over. Other stored changes, such as another schedule, stay under the old name, and are logged.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from celeriac.beat.store import PAUSED, EntryOrigin, ScheduleStore, decode_fields, entry_name_of, fingerprint_of
from celeriac.schedules.entries import make_entry
from celeriac.schedules.names import shown_name

log = logging.getLogger("celeriac.beat")


class _GoneEntry(NamedTuple):
    """An entry that was changed in the store, and has since left this app's code."""

    origin: EntryOrigin
    changes: dict[str, Any]
    """The fields of its entry override. It is empty if the changes were undone."""

    @property
    def is_paused(self) -> bool:
        return not self.changes.get("enabled", True)


def record_origin(store: ScheduleStore, declared: Mapping[str, Any], name: str) -> None:
    """Record how to recognize an entry of the code that is being changed. Raises the errors of the store."""
    fingerprints = _fingerprints(store, declared)
    own = fingerprints.get(name)
    siblings = frozenset(other for other, fingerprint in fingerprints.items() if fingerprint == own)
    origin = EntryOrigin(store.app_name, own, siblings)
    store.origins.update([name], lambda _name, _row: origin)


def inherited_pauses(store: ScheduleStore, declared: Mapping[str, Any]) -> dict[str, str]:
    """Return the entries that take over a pause, as ``{"reports.daily": "shop.report"}``. It changes nothing.

    Raises the errors of the store.
    """
    paused = {name: gone.origin for name, gone in _gone_entries(store, declared).items() if gone.is_paused}
    if not paused:
        return {}

    candidates: dict[str, str] = {}
    for name, fingerprint in _fingerprints(store, declared).items():
        for earlier_name, origin in paused.items():
            if fingerprint == origin.fingerprint and name not in origin.siblings:
                candidates[name] = earlier_name

    # An entry with a stored change or a record of runs is not new.
    changed = store.entries.read(candidates)
    scheduled = {entry_name_of(key) for key in store.runs.read(candidates)}
    return {name: earlier for name, earlier in candidates.items() if name not in changed and name not in scheduled}


def carry_over_pauses(store: ScheduleStore, declared: Mapping[str, Any]) -> None:
    """Store the `inherited_pauses`, and log the changes that apply to no entry now. Raises the errors of the store."""
    for name, earlier_name in inherited_pauses(store, declared).items():
        record_origin(store, declared, name)  # the entry may be renamed again
        store.entries.update([name], lambda each, row: row or store.sign(each, PAUSED))
        text = "Periodic task %r is paused, because it seems to be the paused %r renamed; `schedule resume` starts it"
        log.warning(
            text, shown_name(store.app, name), shown_name(store.app, earlier_name), extra={"action": "beat.renamed"}
        )

    gone_entries = _gone_entries(store, declared)
    for name, gone in gone_entries.items():
        if gone.changes:
            text = "Periodic task %r is no longer in the code; its stored changes (%s) are kept for a rollback"
            log.warning(text, shown_name(store.app, name), ", ".join(gone.changes), extra={"action": "beat.renamed"})

    # The origins are deleted, so that an entry from a later deploy inherits nothing. The stored changes stay, for
    # schedulers with the old code.
    store.origins.update(gone_entries, lambda _name, _row: None)


def _gone_entries(store: ScheduleStore, declared: Mapping[str, Any]) -> dict[str, _GoneEntry]:
    """Return the entries that have an origin from this app and are not declared now, by name."""
    gone = {}
    for name, origin in store.origins.read().items():
        if origin.declared_by == store.app_name and name not in declared:
            row, _ = store.verify(name, store.entries.read([name]).get(name))
            changes = decode_fields(row) if row is not None and row.is_override else {}
            gone[name] = _GoneEntry(origin, changes)
    return gone


def _fingerprints(store: ScheduleStore, declared: Mapping[str, Any]) -> dict[str, int]:
    """Return the fingerprint of each valid entry's schedule in the code, without its time zone, by name."""
    fingerprints = {}
    for name, fields in declared.items():
        with suppress(Exception):  # an invalid entry is reported where it is loaded
            fingerprints[name] = fingerprint_of(make_entry(name, fields, store.app.tasks, store.app), zone=None)
    return fingerprints
