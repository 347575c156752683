"""``scheduler.schedule`` of the default scheduler, which programs edit in place, as in a receiver of `beat_init`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celeriac.beat.scheduler import ScheduleEntry


class EditableSchedule:
    """Entries by name, and what a program has changed in them. The mapping and its entries stay the same objects."""

    def __init__(self) -> None:
        self.entries: dict[str, Any] = {}
        self._known_fields: dict[str, dict[str, Any]] = {}

    def show(self, current: Mapping[str, ScheduleEntry]) -> None:
        """Make `entries` equal the scheduler's. This overwrites the edits that were not taken."""
        for name in self.entries.keys() - current.keys():
            del self.entries[name]
        for name, source in current.items():
            entry = self.entries.setdefault(name, source)
            entry.update(source)
            entry.last_run_at = source.last_run_at
            entry.kwargs = dict(source.kwargs)
            entry.options = dict(source.options)
        self._known_fields = self._read_fields()

    def take_edits(self, declared: Mapping[str, Any]) -> dict[str, Any]:
        """Return the entries that have changed since the last call or `show`, with None for a deleted one.

        They have the form of `beat_schedule`, and keep their other fields from `declared`. A value that is no
        `ScheduleEntry` is returned as it is, and leaves `entries` until the scheduler has accepted it.
        """
        others = {name: value for name, value in self.entries.copy().items() if not isinstance(value, ScheduleEntry)}
        for name in others:
            del self.entries[name]
        before = self._known_fields
        self._known_fields = self._read_fields()
        edits: dict[str, Any] = dict.fromkeys(before.keys() - self._known_fields.keys())
        for name, fields in self._known_fields.items():
            if name not in before:
                edits[name] = fields
            elif fields != before[name]:
                changes = {field: value for field, value in fields.items() if before[name][field] != value}
                edits[name] = {**declared.get(name, {}), **changes}
        return {**edits, **others}

    def _read_fields(self) -> dict[str, dict[str, Any]]:
        return {name: _fields_of(entry) for name, entry in self.entries.copy().items()}


def _fields_of(entry: ScheduleEntry) -> dict[str, Any]:
    return {
        "task": entry.task,
        "schedule": entry.schedule,
        "args": _snapshot(entry.args),
        "kwargs": _snapshot(entry.kwargs),
        "options": _snapshot(entry.options),
    }


def _snapshot(value: object) -> object:
    """Copy a container that may be edited in place. Any other value is left for the scheduler to validate."""
    return value.copy() if isinstance(value, (list, dict)) else value
