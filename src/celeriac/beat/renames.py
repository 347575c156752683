"""Keeping the pause of an entry whose name changes with a deploy.

An entry without a name of its own is named after its task, and stored changes belong to a name. Renaming the task
``shop.report`` to ``reports.daily`` would thus start an entry that an operator has paused. So a change also records the
entry's origin: a fingerprint of its schedule, and the names of the other entries that have the same one. A new entry
with the fingerprint of one that has gone is taken to be that one, unless it was among those other entries.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from celeriac.beat.store import PAUSED, EntryOrigin, ScheduleStore, decode_fields, entry_name_of, fingerprint_of
from celeriac.schedules.entries import make_entry

log = logging.getLogger("celeriac.beat")


def record_origin(store: ScheduleStore, declared: Mapping[str, Any], name: str) -> None:
    """Record how to recognize an entry of the code that is being changed. Raises the errors of the store."""
    fingerprints = _fingerprints(store, declared)
    own = fingerprints.get(name)
    siblings = frozenset(other for other, fingerprint in fingerprints.items() if fingerprint == own)
    origin = EntryOrigin(store.app_name, own, siblings)
    store.origins.update([name], lambda _name, _row: origin)


def inherited_pauses(store: ScheduleStore, declared: Mapping[str, Any]) -> dict[str, str]:
    """Return the new entries that take over a pause, each with the earlier name. Raises the errors of the store."""
    paused = {
        name: origin for name, (origin, fields) in _gone(store, declared).items() if not fields.get("enabled", True)
    }
    if not paused:
        return {}

    candidates = {
        name: earlier_name
        for name, fingerprint in _fingerprints(store, declared).items()
        for earlier_name, origin in paused.items()
        if fingerprint == origin.fingerprint and name not in origin.siblings
    }

    # An entry with a stored change or a record of runs is not new.
    changed = store.entries.read(candidates)
    scheduled = {entry_name_of(key) for key in store.runs.read(candidates)}
    return {name: earlier for name, earlier in candidates.items() if name not in changed and name not in scheduled}


def carry_over_pauses(store: ScheduleStore, declared: Mapping[str, Any]) -> None:
    """Store the `inherited_pauses`, and log the changes that apply to no entry now. Raises the errors of the store."""
    for name, earlier_name in inherited_pauses(store, declared).items():
        record_origin(store, declared, name)
        store.entries.update([name], lambda each, row: row or store.sign(each, PAUSED))
        text = "Periodic task %r is paused, because it seems to be the paused %r renamed; `schedule resume` starts it"
        log.warning(text, name, earlier_name, extra={"action": "beat.renamed"})
    gone = _gone(store, declared)
    for name, (_, fields) in gone.items():
        if fields:
            text = "Periodic task %r is no longer in the code; its stored changes (%s) are kept for a rollback"
            log.warning(text, name, ", ".join(fields), extra={"action": "beat.renamed"})

    # The origins are deleted, so that an entry from a later deploy inherits nothing. The stored changes stay, for
    # schedulers with the old code.
    store.origins.update(gone, lambda _name, _row: None)


def _gone(store: ScheduleStore, declared: Mapping[str, Any]) -> dict[str, tuple[EntryOrigin, dict[str, Any]]]:
    """Return the origin and the changed fields of each changed entry that has left this app's code."""
    gone = {}
    for name, origin in store.origins.read().items():
        if origin.declared_by == store.app_name and name not in declared:
            row, _ = store.verify(name, store.entries.read([name]).get(name))
            gone[name] = origin, decode_fields(row) if row is not None and row.is_override else {}
    return gone


def _fingerprints(store: ScheduleStore, declared: Mapping[str, Any]) -> dict[str, int]:
    fingerprints = {}
    for name, fields in declared.items():
        with suppress(Exception):  # an invalid entry is reported where it is loaded
            fingerprints[name] = fingerprint_of(make_entry(name, fields, store.app.tasks, store.app), zone=None)
    return fingerprints
