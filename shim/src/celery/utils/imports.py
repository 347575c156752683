"""Conversion between dotted names and objects."""

from __future__ import annotations

import importlib
from types import ModuleType
from typing import Any

from kombu.utils.imports import symbol_by_name

from celeriac.cli.find_app import cwd_in_path

__all__ = [
    "gen_task_name",
    "get_cls_by_name",
    "get_full_cls_name",
    "import_from_cwd",
    "instantiate",
    "qualname",
    "symbol_by_name",
]

get_cls_by_name = symbol_by_name


def qualname(obj: Any) -> str:
    """Return the dotted name of a class or function, or of an object's class."""
    named = obj if hasattr(obj, "__qualname__") else type(obj)
    return f"{named.__module__}.{named.__qualname__}"


get_full_cls_name = qualname


def instantiate(name: Any, *args: Any, **kwargs: Any) -> Any:
    """Import a class by name and instantiate it."""
    return symbol_by_name(name)(*args, **kwargs)


def import_from_cwd(module: str) -> ModuleType:
    """Import a module with the working directory on the import path."""
    with cwd_in_path():
        return importlib.import_module(module)


def gen_task_name(app: Any, name: str, module_name: str) -> str:
    """Return the default task name for a function."""
    return str(app.gen_task_name(name, module_name))
