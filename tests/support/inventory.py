"""The inventory of Celery's and kombu's options, and ways to see that an option changes something."""

from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import Struct, structs

from celeriac._settings import Settings
from celeriac.adapters.amqp.client.cluster import ClusterMonitor
from celeriac.adapters.table import Adapter
from celeriac.exceptions import NoEffectWarning
from support.paths import ROOT

INVENTORY = ROOT / "tests/unit/inventory/celery_options.txt"
_ADAPTERS = ROOT / "src/celeriac/adapters"
_BASES = {
    r"\(SqliteBroker\)": ("sqlite/broker.py",),
    r"\((Simple|Document|Connection|LongPoll)Broker\)": ("simple/broker.py",),
    r"\(LongPollBroker\)": ("simple/long_polls.py",),
    r"KeyValueBackend\)": ("base/key_value.py",),
}
"""A pattern of a class statement, and the modules of those base classes that read options."""


class Entry(NamedTuple):
    """One line of the inventory."""

    kind: str
    scope: str
    name: str


def entries(*kinds: str) -> list[Entry]:
    lines = (Entry(*line.split()) for line in INVENTORY.read_text().splitlines() if not line.startswith("#"))
    matches = [entry for entry in lines if entry.kind in kinds]
    assert matches
    return matches


def warnings_of(action: Callable[[], object]) -> list[str]:
    """Return the texts of the NoEffectWarnings that `action` issues, including repeated ones."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", NoEffectWarning)
        action()
    return [str(warning.message) for warning in caught]


def state_of(value: Any, raw_key: str = "") -> dict[str, str]:
    """Return the plain values reachable from an object, keyed by path.

    Settings and raw option mappings (with `raw_key` or ``base_dir``) are skipped, because storing an option does not
    show that it takes effect.
    """
    return dict(_leaves(value, "", raw_key, {}))


def _leaves(value: Any, path: str, raw_key: str, seen: dict[int, object]) -> Iterator[tuple[str, str]]:
    if isinstance(value, Settings) or (isinstance(value, Mapping) and (raw_key in value or "base_dir" in value)):
        return
    if isinstance(value, ClusterMonitor):  # that of an earlier app, unless the garbage collector has run since
        return
    parts = _parts(value)
    if parts is None:
        yield path, re.sub(r"0x[0-9a-fA-F]+", "", repr(value))  # Windows writes addresses in upper case
    elif id(value) not in seen:
        seen[id(value)] = value
        for name, part in parts.items():
            yield from _leaves(part, f"{path}.{name}", raw_key, seen)


def _parts(value: Any) -> Mapping[Any, Any] | None:
    if isinstance(value, Struct):
        return structs.asdict(value)
    if isinstance(value, Mapping):
        return value
    if isinstance(value, (list, tuple)):
        return dict(enumerate(value))
    if type(value).__module__.startswith("celeriac."):
        slots = (name for cls in type(value).__mro__ for name in getattr(cls, "__slots__", ()))
        return {**{name: getattr(value, name, None) for name in slots}, **getattr(value, "__dict__", {})}
    return None


def differences(without: Callable[[], dict[str, str]], changed: Callable[[], dict[str, str]]) -> list[str]:
    """Return the paths at which two states differ, except those that vary by themselves, such as ids and times."""
    before = without()
    other = changed()
    after = without()
    return sorted(path for path in {*before, *other} if before.get(path) == after.get(path) != other.get(path))


def named_by_source(row: Adapter) -> frozenset[str]:
    """Return the string literals in an adapter's code, for an option that only its server or driver would show."""
    parts = row.path.partition(":")[0].split(".")
    return _literals("/".join(parts[:2]) if parts[0] == "extra" else parts[0])


@cache
def _literals(module: str) -> frozenset[str]:
    files = sorted((_ADAPTERS / module).rglob("*.py")) or [_ADAPTERS / f"{module}.py"]
    text = "".join(file.read_text() for file in files)
    files += [_ADAPTERS / base for pattern, bases in _BASES.items() if re.search(pattern, text) for base in bases]
    nodes = (node for file in files for node in ast.walk(ast.parse(file.read_text())))
    return frozenset(node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))


def source_of_test(node_id: str) -> str:
    """Return the code of the test ``path::name`` with its decorators. Raises if there is no such test."""
    path, _, name = node_id.partition("::")
    text = Path(ROOT, "tests", path).read_text()
    (function,) = (node for node in ast.parse(text).body if getattr(node, "name", "") == name)
    return ast.unparse(function)
