"""Conversion between dotted names and objects."""

from __future__ import annotations

import importlib
import warnings
from collections.abc import Callable, Iterator
from importlib.metadata import entry_points
from types import ModuleType
from typing import Any

from kombu.utils.imports import symbol_by_name

from celeriac.app.base import Celeriac
from celeriac.cli.find_app import cwd_in_path

get_cls_by_name = symbol_by_name


class NotAPackage(Exception):
    """A name leads through a module that is not a package."""


def qualname(obj: Any) -> str:
    """Return the dotted name of a class or function, or of an object's class."""
    named = obj if hasattr(obj, "__qualname__") else type(obj)
    return f"{named.__module__}.{named.__qualname__}"


get_full_cls_name = qualname


def instantiate(name: Any, *args: Any, **kwargs: Any) -> Any:
    """Import a class by name and instantiate it."""
    return symbol_by_name(name)(*args, **kwargs)


def import_from_cwd(module: str, imp: Callable[..., Any] | None = None, package: str | None = None) -> ModuleType:
    """Import a module with the working directory on the import path."""
    with cwd_in_path():
        return (imp or importlib.import_module)(module, package=package)


def reload_from_cwd(module: ModuleType, reloader: Callable[..., Any] | None = None) -> ModuleType:
    """Reload a module with the working directory on the import path."""
    with cwd_in_path():
        return (reloader or importlib.reload)(module)


def find_module(module: str, path: object = None, imp: Any = None) -> ModuleType:  # noqa: ARG001 - Celery's signature
    """Import a module as `import_from_cwd` does, and raise `NotAPackage` if its parent is a plain module."""
    parent = module.rpartition(".")[0]
    try:
        return import_from_cwd(module, imp)
    except ModuleNotFoundError:
        if parent and not hasattr(import_from_cwd(parent, imp), "__path__"):
            raise NotAPackage(parent) from None
        raise


def module_file(module: ModuleType) -> str:
    """Return the name of a module's source file."""
    name = str(module.__file__)
    return name[:-1] if name.endswith(".pyc") else name


def load_extension_class_names(namespace: str) -> list[tuple[str, str]]:
    """Return the name and the import path of each entry point in a group."""
    return [(point.name, point.value) for point in entry_points(group=namespace)]


def load_extension_classes(namespace: str) -> Iterator[tuple[str, Any]]:
    """Yield the name and the object of each entry point in a group. One that cannot be imported gives a warning."""
    for name, path in load_extension_class_names(namespace):
        try:
            yield name, symbol_by_name(path)
        except (ImportError, SyntaxError) as exc:
            warnings.warn(f"cannot load the {namespace} extension {path}: {exc!r}", stacklevel=2)


def gen_task_name(app: Celeriac, name: str, module_name: str) -> str:
    """Return the default task name for a function."""
    return str(app.gen_task_name(name, module_name))
