"""The base class of loaders.

A loader is Celery's component that reads an app's default configuration and imports its task modules. It also has hooks
that Celery's worker calls. Celeriac's worker does not know those hooks, so the loader connects them to signals.
"""

from __future__ import annotations

import importlib
import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timezone
from types import ModuleType
from typing import Any

import celery
from celeriac import Celeriac, signals
from celeriac._settings.sources import parse_text, resolve
from celeriac.app.internals import AppInternals
from celeriac.app.loader import TaskDiscovery
from celery._attributes import derived
from celery.utils.collections import force_mapping

__all__ = ["BaseLoader", "autodiscover_tasks", "find_related_module"]

_TYPE_PREFIX = re.compile(r"\((\w+)\)")
_PARSERS: Mapping[str, Callable[[str], Any]] = {
    "any": str,
    "bool": lambda text: celery.utils.serialization.strtobool(text),  # type: ignore[attr-defined]  # noqa: PLW0108 - imports lazily
    "float": float,
    "int": int,
    "string": str,
    "tuple": tuple,
}


class BaseLoader:
    """The class of ``app.loader``. A subclass may override `read_configuration`, the imports and the ``on_`` hooks."""

    builtin_modules: frozenset[str] = frozenset()
    """Further modules for `import_default_modules`."""
    override_backends: dict[str, Any] = {}  # noqa: RUF012 - as in Celery
    """Result backend classes by scheme. The setting of this name takes precedence."""
    configured = False
    _conf: Any = None

    def __init__(self, app: Celeriac, **_: Any) -> None:
        self.app = app
        self.task_modules: set[str] = set()
        self.worker_initialized = False
        for hook, signal, receiver in (
            ("on_worker_init", signals.worker_init, self._on_worker_init),
            ("on_worker_process_init", signals.worker_process_init, self._on_process_init),
            ("on_worker_shutdown", signals.worker_shutdown, self._on_shutdown),
            ("on_task_init", signals.task_prerun, self._on_prerun),
            ("on_process_cleanup", signals.task_postrun, self._on_postrun),
        ):
            # A receiver slows every task down, so only the hooks that a subclass overrides are connected.
            if getattr(type(self), hook) is not getattr(BaseLoader, hook):
                signal.connect(receiver)

    def on_worker_init(self) -> None:
        """Called once in a worker's main process, after the task modules are imported."""

    def on_worker_process_init(self) -> None:
        """Called when a child process starts."""

    def on_worker_shutdown(self) -> None:
        """Called when the worker stops."""

    def on_task_init(self, task_id: str, task: Any) -> None:
        """Called before each task."""

    def on_process_cleanup(self) -> None:
        """Called after each task that a worker runs."""

    def read_configuration(self, env: str = "CELERY_CONFIG_MODULE") -> Any:
        """Return the configuration of an app that has no other source: a mapping, an object or None."""
        return resolve(os.environ[env]) if os.environ.get(env) else None

    @property
    def conf(self) -> Any:
        """What `config_from_object` has read, or else the app's settings. None if the app has no source for them."""
        if self._conf is not None:
            return self._conf
        has_source = self.app._config_source is not None or self.read_configuration() is not None  # noqa: SLF001 - Celery's name
        return self.app.conf if has_source else None

    def config_from_object(self, obj: Any, silent: bool = False) -> bool:
        """Make an object, or the one with that name, the loader's `conf`. With `silent`, return False if there is none."""
        try:
            self._conf = force_mapping(self._smart_import(obj) if isinstance(obj, str) else obj)
        except (ImportError, AttributeError):
            if silent:
                return False
            raise
        return True

    def cmdline_config_parser(
        self,
        args: Iterable[str],
        namespace: str = "celery",
        re_type: re.Pattern[str] = _TYPE_PREFIX,
        extra_types: Mapping[str, Callable[[str], Any]] | None = None,
        override_types: Mapping[str, str] | None = None,
    ) -> dict[str, Any]:
        """Return the settings in arguments such as ``worker.concurrency=4`` or ``worker.concurrency=(int)4``.

        Args:
            args: The arguments.
            namespace: What a leading dot stands for.
            re_type: Matches the beginning of a value that names its type. The first group is that name.
            extra_types: Further parsers by the name of their type, in place of the one for ``json``.
            override_types: For the name of a type, the name whose parser reads it. By default, containers are JSON.

        Raises:
            KeyError: A value names an unknown type.
        """
        parsers = {**_PARSERS, **(extra_types or {"json": json.loads})}
        read_as = override_types or dict.fromkeys(("dict", "list", "tuple"), "json")

        settings = {}
        for argument in args:
            key, _, text = argument.partition("=")
            if key.startswith((".", "_")):
                key = namespace + key
            name = key.replace(".", "_").lower()
            if prefix := re_type.match(text):
                parse = parsers[read_as.get(prefix[1], prefix[1])]
                settings[name] = parse(text[prefix.end() :])
            else:
                settings[name] = parse_text(name, text)
        return settings

    def now(self, utc: bool = True) -> datetime:
        """Return the current time in UTC, or else as a naive local time."""
        return datetime.now(timezone.utc if utc else None)

    @derived
    def default_modules(self) -> tuple[str, ...]:
        """The `builtin_modules`, and those that the settings `imports` and `include` name."""
        return (*self.builtin_modules, *self.app.conf["imports"], *self.app.conf["include"])

    def import_module(self, module: str, package: str | None = None) -> ModuleType:
        """Import a module."""
        return importlib.import_module(module, package)

    def import_from_cwd(self, module: str, imp: Any = None, package: str | None = None) -> ModuleType:
        """Import a module with the working directory on the import path."""
        return celery.utils.imports.import_from_cwd(module, imp or self.import_module, package)  # type: ignore[attr-defined]

    def find_module(self, module: str) -> ModuleType:
        """Import a module with `celery.utils.imports.find_module`."""
        return celery.utils.imports.find_module(module)  # type: ignore[attr-defined]

    def _smart_import(self, path: str, imp: Any = None) -> Any:
        """Return the module, or the object in a module, with this name."""
        if ":" not in path:
            with suppress(ImportError):  # the last part may be an attribute
                return (imp or self.import_module)(path)
        return resolve(path)

    def import_task_module(self, module: str) -> ModuleType:
        """Import a module and add it to `task_modules`."""
        self.task_modules.add(module)
        return self.import_module(module)

    def import_default_modules(self) -> list[ModuleType]:
        """Import all task modules, and return those in `default_modules`."""
        # The app's own `load_tasks` calls this method, so the version of the base class is called.
        AppInternals.load_tasks(self.app._celeriac)
        return [self.import_task_module(module) for module in self.default_modules]

    def autodiscover_tasks(self, packages: Any, related_name: str | None = "tasks") -> None:
        """Import the task modules of these packages now."""
        self.app.autodiscover_tasks(packages, related_name, force=True)

    def init_worker(self) -> None:
        """Import the task modules and call `on_worker_init`, once."""
        if not self.worker_initialized:
            self.worker_initialized = True
            self.import_default_modules()
            self.on_worker_init()

    def init_worker_process(self) -> None:
        """Call `on_worker_process_init`."""
        self.on_worker_process_init()

    def shutdown_worker(self) -> None:
        """Call `on_worker_shutdown`."""
        self.on_worker_shutdown()

    def _on_worker_init(self, **_: Any) -> None:
        self.init_worker()

    def _on_process_init(self, **_: Any) -> None:
        self.init_worker_process()

    def _on_shutdown(self, **_: Any) -> None:
        self.shutdown_worker()

    def _on_prerun(self, task_id: str, task: Any, **_: Any) -> None:
        if task.app is self.app:
            self.on_task_init(task_id, task)

    def _on_postrun(self, task: Any, **_: Any) -> None:
        if task.app is self.app and not task.request.is_eager:
            self.on_process_cleanup()


def find_related_module(package: str, related_name: str | None) -> ModuleType | None:
    """Import and return the module `related_name` of a package, or return None if the package has no such module.

    If `related_name` is None, the package itself is imported.
    """
    TaskDiscovery([package], related_name).load()
    return sys.modules.get(f"{package}.{related_name}" if related_name else package)


def autodiscover_tasks(packages: Iterable[str], related_name: str | None = "tasks") -> list[ModuleType | None]:
    """Return `find_related_module` for each package."""
    return [find_related_module(package, related_name) for package in packages]
