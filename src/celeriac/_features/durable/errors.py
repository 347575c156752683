"""Rebuilding recorded errors, and checking that the same ``except`` clause catches them as in the first run.

If a step fails and the body catches the error, every replay has to raise an error of the same class, or the body would
take another path. The replay may run in a process that has not loaded that class. The error then gets a stand-in class
with the same bases, which is correct only if the body cannot name the real class.

The body can name it in two cases. If the class has moved to another module, the task fails with an explanation. If the
``except`` clause itself loads the class, as ``client.exceptions.NoSuchKey`` does, the run ends, and the task is
replayed with the class loaded.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from importlib.machinery import PathFinder
from typing import Any, NamedTuple

from celeriac._core.model.errors import DecodeError, SecurityError
from celeriac._core.model.runs.exception_groups import members_of
from celeriac._core.wire.exception_classes import loaded_classes, origin_of
from celeriac._core.wire.exceptions import caught_error_from, classes_of, identity_of, name_of
from celeriac._features.durable.writer import JournalWriter

_REPLAYS_MAX_IF_UNLOADED = 50
"""The limit on replays for a class that was not loaded. It is high, because each process has to load the class once."""
_REPLAYS_MAX_IF_LOADED = 3
"""The limit on replays if a class of that name existed already, and another one has appeared since.

Replays do not help a body that makes a new class each time. A few are allowed, because another task may have made it.
"""
_GONE = "keep the class importable under that name, import it in the task's module, and retry the task"
_LATE = "its class is made only after the error is raised; name the class before the step, and retry the task"
_FINAL = "catch it inside the step"


class _Watched(NamedTuple):
    """An error that the body has got, and whose real class may be loaded later. `key` names its durable call."""

    key: str
    error: BaseException
    identity: Mapping[str, Any]
    """The fields of the error's record that name its class, such as ``exc_module`` and ``exc_type``."""
    replays_max: int


class RecordedErrors:
    """Rebuilds the errors of one run, and watches those whose class the body may yet load."""

    def __init__(self, writer: JournalWriter) -> None:
        self._writer = writer
        self._watched: dict[str, _Watched] = {}

    def rebuild(self, key: str, record: Any, *, is_remote: bool) -> Exception:
        """Return the error of a call, or fail the task. A remote error may come from another code base."""
        try:
            error = caught_error_from(record)
        except (DecodeError, SecurityError) as refusal:
            self._writer.fail(DecodeError, key, f"its error cannot be read: {refusal}")
        self._check(key, error, is_remote)
        return error

    def _check(self, key: str, error: BaseException, is_remote: bool) -> None:
        for member in members_of(error):
            self._check(key, member, is_remote)

        origin = origin_of(error)
        identity = identity_of(type(error)) if origin is None else origin.record
        classes = classes_of(identity)
        replays_max = _REPLAYS_MAX_IF_LOADED if classes else _REPLAYS_MAX_IF_UNLOADED
        watched = _Watched(key, error, identity, replays_max)

        # The class is loaded, but the error could not be rebuilt as an instance of it.
        if classes and not isinstance(error, tuple(classes)):
            self._fail(watched, _FINAL)
        # The class is not loaded, and a stand-in for it would not be safe.
        if not classes and not _can_substitute(identity, is_remote):
            self._fail(watched, _GONE)

        # The body may yet load or make the class, so the error is watched. Classes that are local to a function are an
        # exception: concurrent runs of that function make them all the time, and before they use them.
        is_made_on_demand = "exc_variant" in identity and "<locals>" not in identity["exc_type"]
        if is_made_on_demand or not classes:
            self._watched.setdefault(identity["exc_type"], watched)

    def needs_replay(self) -> bool:
        """Return whether an error's class was loaded after the body got it. Fail the task if replays do not help."""
        for watched in [*self._watched.values()]:
            if not all(isinstance(watched.error, cls) for cls in classes_of(watched.identity)):
                if self._writer.journal.class_replays >= watched.replays_max:
                    self._fail(watched, _LATE)
                return True
        return False

    @property
    def is_watching(self) -> bool:
        """Whether there is anything for `needs_replay` to check."""
        return bool(self._watched)

    def forget(self) -> None:
        """Stop watching, because the body has left its ``except`` clauses."""
        self._watched.clear()

    def _fail(self, watched: _Watched, advice: str) -> None:
        name = f"{watched.identity['exc_module']}.{watched.identity['exc_type']}"
        text = f"its error {name} ({watched.error!s:.1000}) cannot be raised as that class; {advice}"
        self._writer.fail(DecodeError, watched.key, text)


def _can_substitute(record: Mapping[str, Any], is_remote: bool) -> bool:
    """Return whether a class is merely not loaded yet, so that a stand-in with its bases can take its place.

    In the record, ``exc_bases`` has the bases of the class, and ``exc_defines`` the public names that it adds to them.
    ``exc_variant`` is present if the class is made at run time, so that it cannot be found in its module.
    """
    # Whether this task has raised the error itself, so that an earlier run of the body has seen the real class.
    had_class = not is_remote and "exc_bases" in record
    if had_class and record["exc_defines"]:  # that run may have branched on attributes which a stand-in lacks
        return False
    if _has_namesake(record):
        return False
    if "exc_variant" in record:
        return True
    # If the module is loaded and lacks the class, the class is gone. So it is if an earlier run had the class, and the
    # module is no longer installed.
    module = record["exc_module"]
    return module not in sys.modules and (not had_class or _is_installed(module))


def _has_namesake(record: Mapping[str, Any]) -> bool:
    """Return whether another module or function has a class with this name and these bases, as after a move."""
    own_name = _without_function(record["exc_type"])
    base_names = [_without_function(name) for _, name in record.get("exc_bases", ())]
    return any(
        base_names == [_without_function(name_of(base)[1]) for base in cls.__mro__[1:] if issubclass(base, Exception)]
        for cls in loaded_classes()
        if _without_function(cls.__qualname__) == own_name
        and cls.__module__.partition(".")[0] not in sys.stdlib_module_names
    )


def _without_function(qualified_name: str) -> str:
    """Return ``Declined`` for ``pay.<locals>.Declined``."""
    return qualified_name.rpartition("<locals>.")[2]


def _is_installed(module: str) -> bool:
    """Return whether the file of a module, or of its outermost package that is not loaded, exists. Imports nothing."""
    package = module.rpartition(".")[0]
    if package and package not in sys.modules:
        return _is_installed(package)
    path = vars(sys.modules[package]).get("__path__", ()) if package else None
    return PathFinder.find_spec(module, path) is not None
