"""The stage that imports each of Celery's modules, and reads its names.

``module:celery.beat.Service`` is the path of a name that the module defines, and ``import:celery.beat.copy`` that of a
name that it only imports.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import pkgutil
from functools import cache, partial
from pathlib import Path
from types import ModuleType

import celery

from shim.comparison.probe.objects import ask
from shim.comparison.probe.records import names_at
from shim.comparison.probe.values import describe_parameters


def observe() -> None:
    # All are imported first, because importing a module adds a name to its package.
    modules = {}
    for name in names_at("modules", _module_names):
        module, exists = ask("has", f"module:{name}", partial(importlib.import_module, name))
        if exists:
            modules[name] = module

    for name, module in modules.items():
        _read_names(name, module)


def _read_names(module_name: str, module: ModuleType) -> None:
    path = f"module:{module_name}"
    for name in names_at(path, partial(_defined_names, module)):
        value, exists = ask("has", f"{path}.{name}", partial(getattr, module, name))
        if exists and inspect.isroutine(value):
            describe_parameters(f"{path}.{name}", value)

    path = f"import:{module_name}"
    for name in names_at(path, partial(_imported_names, module)):
        ask("has", f"{path}.{name}", partial(getattr, module, name))


def _module_names() -> list[str]:
    names = [found.name for found in pkgutil.walk_packages(celery.__path__, "celery.")]
    return ["celery", *(name for name in names if not name.endswith("__main__"))]


def _defined_names(module: ModuleType) -> set[str]:
    names = {name for name, value in vars(module).items() if not name.startswith("_") and not inspect.ismodule(value)}
    return names - _names_in_imports(module)


def _imported_names(module: ModuleType) -> set[str]:
    return (vars(module).keys() & _names_in_imports(module)) - {"annotations"}


@cache
def _names_in_imports(module: ModuleType) -> frozenset[str]:
    nodes = ast.walk(ast.parse(Path(str(module.__file__)).read_bytes()))
    statements = (node for node in nodes if isinstance(node, (ast.Import, ast.ImportFrom)))
    return frozenset(alias.asname or alias.name for statement in statements for alias in statement.names)
