"""List the methods that Celery calls, and find those that Celeriac never does.

    .venvs/celery/bin/python scripts/celery_methods.py list > methods.json
    .venvs/shim/bin/python scripts/celery_methods.py missing methods.json > shim/src/celery/_overrides/missing.txt
    .venvs/shim/bin/python scripts/celery_methods.py undecided methods.json

``missing`` prints the methods that the compatibility package's classes lack. ``undecided`` prints those that they have,
that no code of ours refers to, and that `celery._overrides.inventory` does not list. A method counts as called if its
name is used anywhere in the source. Only names are recorded.
"""

from __future__ import annotations

import ast
import importlib
import json
import pkgutil
import sys
import warnings
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import FunctionType
from typing import Any

_METHODS = (FunctionType, classmethod, staticmethod)


def _used_names(package: str) -> set[str]:
    """Return the attributes that a package's source reads, also through a string."""
    names = set()
    for file in Path(importlib.import_module(package).__path__[0]).rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
                names.add(node.attr)
            elif isinstance(node, ast.Call):
                names.update(one.value for one in node.args if isinstance(one, ast.Constant))
    return names


def list_methods() -> dict[str, list[str]]:
    """Return the methods that the installed Celery defines and calls, by each path of their class."""
    import celery

    used = {name for name in _used_names("celery") if isinstance(name, str) and not name.startswith("__")}
    found = {}
    for info in pkgutil.walk_packages(celery.__path__, "celery."):
        try:
            module = importlib.import_module(info.name)
        except Exception:  # noqa: BLE001, S112 - it needs a driver that is not installed
            continue
        for name, cls in vars(module).items():
            if issubclass(type(cls), type) and cls.__module__ == info.name and not issubclass(cls, tuple):
                bases = [base for base in cls.__mro__ if base.__module__.startswith("celery.")]
                methods = {key for base in bases for key, value in vars(base).items() if type(value) in _METHODS}
                found[f"{info.name}:{name}"] = sorted(methods & used)
    return found


def _our_classes(methods: dict[str, list[str]]) -> dict[type, set[str]]:
    """Return Celery's methods by the class that the compatibility package exports in place of Celery's."""
    from celery._refused import Placeholder

    classes: defaultdict[type, set[str]] = defaultdict(set)
    for path, names in methods.items():
        try:
            cls = pkgutil.resolve_name(path)
        except (ImportError, AttributeError):  # refused
            continue
        if (
            isinstance(cls, type)
            and not isinstance(cls, Placeholder)  # it cannot be subclassed or changed
            and cls.__module__.startswith("celer")
            and not path.startswith("celery.utils.abstract")
        ):
            classes[cls].update(names)
    return classes


def _path_of(cls: type) -> str:
    return f"{cls.__module__}:{cls.__name__}"


def missing(methods: dict[str, list[str]]) -> Iterator[str]:
    """Yield a line for each class, with the methods that it lacks and that no line for a base class has."""
    lacking = {cls: {name for name in names if not hasattr(cls, name)} for cls, names in _our_classes(methods).items()}
    for cls, names in lacking.items():
        own = names.difference(*(lacking.get(base, ()) for base in cls.__mro__[1:]))
        if own:
            assert pkgutil.resolve_name(_path_of(cls)) is cls
            yield " ".join([_path_of(cls), *sorted(own)])


def undecided(methods: dict[str, list[str]]) -> Iterator[str]:
    """Yield the methods that exist here, are not called, and are in none of the inventory's lists."""
    inventory: Any = importlib.import_module("celery._overrides.inventory")
    used = _used_names("celeriac") | _used_names("celery")
    decided = {*inventory.FOR_PROGRAMS.split()}
    for cls, names in _our_classes(methods).items():
        for name in names - used - decided - inventory.uncalled_methods(cls) - inventory.NOT_NEEDED_BY_STORES:
            if hasattr(cls, name):
                home = next(base for base in cls.__mro__ if name in vars(base))
                yield f"{_path_of(home)} {name}"


def main(command: str, file: str = "") -> None:
    """Print the methods as JSON, or the lines of a command for the methods in a file."""
    warnings.simplefilter("ignore")
    if command == "list":
        sys.stdout.write(json.dumps(list_methods(), indent=0))
        return
    methods = json.loads(Path(file).read_text(encoding="utf-8"))
    lines = {"missing": missing, "undecided": undecided}[command](methods)
    sys.stdout.writelines(f"{line}\n" for line in sorted(set(lines)))


if __name__ == "__main__":
    main(*sys.argv[1:])
