"""``scheduler.schedule`` of the default scheduler, which programs edit in place, as in a receiver of `beat_init`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celeriac.beat.scheduler import ScheduleEntry


class EditableSchedule:
    """Entries by name, and what a program has changed in them. The mapping and its entries stay the same objects."""

    def __init__(self) -> None:
        self.entries: dict[str, ScheduleEntry] = {}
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

    def take_edits(self) -> dict[str, dict[str, Any] | None]:
        """Return the fields that have changed since the last call or `show`, with None for a deleted entry."""
        before = self._known_fields
        self._known_fields = self._read_fields()
        edits: dict[str, dict[str, Any] | None] = dict.fromkeys(before.keys() - self._known_fields.keys())
        for name, fields in self._known_fields.items():
            old_fields = before.get(name, {})
            if fields != old_fields:
                edits[name] = {field: value for field, value in fields.items() if old_fields.get(field) != value}
        return edits

    def _read_fields(self) -> dict[str, dict[str, Any]]:
        return {name: _fields_of(name, entry) for name, entry in self.entries.copy().items()}


def _fields_of(name: str, entry: object) -> dict[str, Any]:
    if not isinstance(entry, ScheduleEntry):
        raise TypeError(f"scheduler.schedule[{name!r}] is a {type(entry).__name__}; use scheduler.Entry(...)")
    return {
        "task": entry.task,
        "schedule": entry.schedule,
        "args": tuple(entry.args or ()),
        "kwargs": dict(entry.kwargs or {}),
        "options": dict(entry.options or {}),
    }
