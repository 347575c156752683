"""The base class of loaders."""

from __future__ import annotations

import importlib
import os
from types import ModuleType
from typing import Any

from celeriac import Celeriac, signals
from celeriac.settings.sources import resolve

__all__ = ["BaseLoader"]


class BaseLoader:
    """The class of ``app.loader``. A subclass may override `read_configuration`, the imports and the ``on_`` hooks."""

    def __init__(self, app: Any, **_: Any) -> None:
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
            if getattr(type(self), hook) is not getattr(BaseLoader, hook):  # a receiver slows every task down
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
        """The app's settings."""
        return self.app.conf

    @property
    def default_modules(self) -> list[str]:
        """The modules that the settings `imports` and `include` name."""
        return [*self.conf["imports"], *self.conf["include"]]

    def import_module(self, module: str, package: str | None = None) -> ModuleType:
        """Import a module."""
        return importlib.import_module(module, package)

    def import_task_module(self, module: str) -> ModuleType:
        """Import a module and add it to `task_modules`."""
        self.task_modules.add(module)
        return self.import_module(module)

    def import_default_modules(self) -> list[ModuleType]:
        """Import all task modules, and return those in `default_modules`."""
        Celeriac.load_tasks(self.app)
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

    def _on_worker_init(self, **_: Any) -> None:
        self.init_worker()

    def _on_process_init(self, **_: Any) -> None:
        self.on_worker_process_init()

    def _on_shutdown(self, **_: Any) -> None:
        self.on_worker_shutdown()

    def _on_prerun(self, task_id: str, task: Any, **_: Any) -> None:
        if task.app is self.app:
            self.on_task_init(task_id, task)

    def _on_postrun(self, task: Any, **_: Any) -> None:
        if task.app is self.app and not task.request.is_eager:
            self.on_process_cleanup()
