"""The file in which Celery's scheduler has recorded when each entry last ran.

It is a `shelve` database. Its key ``entries`` holds a pickled mapping of names to ``ScheduleEntry`` objects. After a
move from Celery, the default scheduler reads the file once, so that each entry continues from its last run.

Unpickling would normally import and call whatever the file names. `_Unpickler` builds only times and time zones, and
puts a `_Placeholder` in the place of every other object.
"""

from __future__ import annotations

import io
import logging
import pickle
import time
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta, timezone, tzinfo
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

from celeriac._core.runtime.shelves import read_files, read_pickle

log = logging.getLogger("celeriac.beat")


class CeleryScheduleFile:
    """The last runs in Celery's file. There are none if it is missing, or unreadable, which is logged.

    Args:
        name: Its path, without the suffix that `dbm` may add.
        zone: The zone of the times that have none from the standard library.
    """

    def __init__(self, name: str, zone: tzinfo) -> None:
        self._name = name
        self._suffixes: list[str] = []
        """The suffixes of the files that make up the database. It is empty if no last runs were read."""
        self.last_runs: dict[tuple[str, str], float] = {}
        """POSIX times, by the name of the entry and its task."""
        try:
            contents = read_files(name)
            if any(contents.values()) and (entries := read_pickle(contents, b"entries")):
                self.last_runs = _decode_last_runs(entries, zone)
                self._suffixes = list(contents)
        except Exception as error:  # noqa: BLE001 - damaged data can make dbm and pickle raise nearly anything
            text = "Cannot read Celery's last runs in %s: %r. Remove the file, or Celery repeats runs after a rollback"
            log.warning(text, name, error, extra={"action": "beat.not_imported"})

    def rename(self) -> None:
        """Give the file a new name, once its last runs are in the state store. A failure is logged.

        Nothing updates the file any more. If the user went back to Celery and Celery found the file, it would take the
        runs that Celeriac has sent as missed, and repeat them.
        """
        if not self._suffixes:
            return
        new_name = f"{self._name}.imported-{time.time_ns()}"
        try:
            for suffix in self._suffixes:
                Path(self._name + suffix).rename(new_name + suffix)
        except OSError as error:
            text = "Cannot rename %s: %s. Remove the file, or Celery repeats runs after a rollback"
            log.warning(text, self._name, error, extra={"action": "beat.not_renamed"})
        else:
            log.info("Imported Celery's last runs; its file is now %s", new_name, extra={"action": "beat.imported"})


def _decode_last_runs(entries: bytes, zone: tzinfo) -> dict[tuple[str, str], float]:
    last_runs = {}
    for entry in _Unpickler(io.BytesIO(entries)).load().values():
        # The entry is a `_Placeholder`, which has kept the arguments that were meant for ``ScheduleEntry``.
        name, task, last_run_at = entry.arguments[:3]
        last_runs[name, task] = last_run_at.replace(tzinfo=last_run_at.tzinfo or zone).timestamp()
    return last_runs


class _Placeholder:
    """Replaces the classes and functions in the file. An entry's arguments may name any, and none is imported."""

    def __init__(self, *arguments: object) -> None:
        self.arguments = arguments

    def _ignore(self, *_values: object) -> None:
        pass

    __setstate__ = __setitem__ = append = extend = _ignore


def _make_datetime(state: Any, zone: Any = None) -> datetime:
    known_zone: Any = zone if isinstance(zone, tzinfo) else None
    return datetime(state, known_zone)  # type: ignore[call-arg]  # noqa: DTZ001 - the form that pickle uses


def _make_zone(key: str, _from_cache: bool) -> ZoneInfo:
    return ZoneInfo(key)


def _get_attribute(target: object, _name: str) -> Callable[..., object]:
    """Stand in for `getattr`, which a pickled `ZoneInfo` uses to find the method of its class that rebuilds it.

    `_GLOBALS` has replaced that class with `_make_zone`, so `_make_zone` arrives as `target`, and is the method too.
    """
    return _make_zone if target is _make_zone else _Placeholder


_GLOBALS: Mapping[str, object] = {
    "builtins.getattr": _get_attribute,
    "datetime.datetime": _make_datetime,
    "datetime.timedelta": timedelta,
    "datetime.timezone": timezone,
    "zoneinfo.ZoneInfo": _make_zone,
}
"""The names that a time needs, with what is called in their place."""


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return _GLOBALS.get(f"{module}.{name}", _Placeholder)
