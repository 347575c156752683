"""Turn the facts of two runs into differences."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

Facts = dict[tuple[str, str], Any]
"""The answers of one run by question and path, such as ``{("type", "app.main"): "str"}``.

The answer to ``has``, ``patch`` and ``protocol`` is True, or a text that says what went wrong.
"""

KINDS = {
    "absent": "Celery's object has the name, and reading it here raises",
    "call": "a parameter of Celery's is not accepted by that name",
    "patch": "mock.patch.object works only on Celery",
    "protocol": "pickle, copy, len, iter, hash, vars or isinstance works only on Celery",
    "extra": "the name exists only here, and Celery reads it with a default",
    "value": "the type or the value differs, or a key is missing",
    "unheard": "an ordinary operation calls the method only on Celery, so a spy on it hears nothing here",
}
AREAS = {
    "program": "the objects that programs use",
    "worker": "the worker's own objects",
    "modules": "the names of modules",
    "private": "the private names of app, task, request, signature and result",
}

_PRIVATE = re.compile(r"[.\[]_")
_COMPARED_PRIVATE = re.compile(r"(app|Task|(retrying\.)?task|(task|idle|eager|worker)\.request|signature|result)\._\w*")
_WORKER = re.compile(r"worker\.(?!request)|consumer|timer|celeryd_init|task_received")
"""``worker.request`` is what a task sees as ``self.request``, so it belongs to the program."""


class Difference(NamedTuple):
    """One way in which the compatibility package answers differently."""

    kind: str
    path: str
    detail: str
    """The error, the missing parameters, or ``Celery's value -> ours``."""

    @property
    def area(self) -> str | None:
        return area_of(self.path)

    @property
    def label(self) -> str:
        """The text that an excuse has to match."""
        return f"{self.kind} {self.path}"

    def __str__(self) -> str:
        return " ".join([self.label, "#", *self.detail.split()]) if self.detail else self.label


def area_of(path: str) -> str | None:
    """Return the key in `AREAS` for a path, or None for a private name that is not compared."""
    if _PRIVATE.search(path):
        return "private" if _COMPARED_PRIVATE.fullmatch(path) else None
    if path.startswith(("module:", "import:")):
        return "modules"
    return "worker" if _WORKER.match(path) else "program"


def compare(theirs: Facts, ours: Facts) -> list[Difference]:
    """Return the differences, sorted. One that several objects show is returned once, with its shortest path."""
    # A fact that our run lacks lies below an absent name or another type, which is a difference already.
    unequal = [key for key, answer in theirs.items() if ours.get(key, answer) != answer]
    found = [difference for question, path in unequal for difference in _differences(question, path, theirs, ours)]

    distinct: dict[tuple[object, ...], Difference] = {}
    for difference in sorted(found, key=lambda one: (len(one.path), one.path)):
        if difference.area is not None:
            distinct.setdefault(_identity(difference), difference)
    return sorted(distinct.values())


def _differences(question: str, path: str, theirs: Facts, ours: Facts) -> Iterator[Difference]:
    """Yield what a program would notice of two unequal answers. To accept or offer more than Celery is no difference."""
    expected = theirs[question, path]
    seen = ours[question, path]
    match question:
        case "has" if expected is True:
            yield Difference("absent", path, seen)
        # Celery cannot import a module whose driver is missing.
        case "has" if seen is True and not path.startswith("module:"):
            yield Difference("extra", path, ours.get(("value", path), ""))
        case "patch" | "protocol" if expected is True:
            yield Difference(question, path, seen)
        case "type" if not _can_stand_in(expected, seen):
            their_value = theirs.get(("value", path), expected)
            our_value = ours.get(("value", path), seen)
            yield Difference("value", path, f"{their_value} -> {our_value}")
        case "value" if theirs["type", path] == ours["type", path]:
            yield Difference("value", path, f"{expected} -> {seen}")
        case "keys":
            yield from (Difference("value", f"{path}[{key}]", "the key is missing") for key in {*expected} - {*seen})
        case "call" if not seen["takes_any"]:
            missing = [name for name in expected["named"] if name not in seen["named"]]
            if missing:
                yield Difference("call", path, " ".join(missing))
        case "heard":
            yield from (Difference("unheard", method, "") for method in {*expected} - {*seen})


def _can_stand_in(their_type: str, our_type: str) -> bool:
    """Return whether both types are objects that a program tells apart only by their attributes."""
    return {their_type, our_type} == {"object", "callable"} or (their_type, our_type) == ("object", "mapping")


def _identity(difference: Difference) -> tuple[object, ...]:
    """Return what is equal for the same difference on two objects, such as ``task.typing`` and ``chain.type.typing``."""
    kind, path, detail = difference
    needs_whole_path = kind == "unheard" or difference.area == "modules" or path.endswith("]")
    name = path if needs_whole_path else path.rpartition(".")[2]

    # An error names the class, and so keeps different classes apart. But each task has a class of its own.
    is_error_of_task = kind in ("absent", "patch") and "task" in path
    return difference.area, kind, name, "" if is_error_of_task else detail
