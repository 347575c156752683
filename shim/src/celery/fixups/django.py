"""The Django integration, for projects that turn it on themselves instead of setting ``DJANGO_SETTINGS_MODULE``."""

from __future__ import annotations

import os
from typing import Any

from django.core.cache import close_caches
from django.db import connections

from celeriac.app import django as integration
from celeriac.app.base import Celeriac
from celeriac.app.django import install
from celeriac.signals import import_modules, worker_process_init
from celery._state import get_current_app

_manage_connections = integration._manage_connections  # noqa: SLF001


class DjangoFixup:
    """Celery's handle on the Django integration of an app."""

    def __init__(self, app: Celeriac) -> None:
        self.app = app

    def install(self) -> DjangoFixup:
        """Set Django up before the app imports its task modules."""
        import_modules.connect(_install, sender=self.app)
        return self


class DjangoWorkerFixup:
    """The part that closes connections around tasks. Test suites replace `install` to keep their connections open."""

    def __init__(self, app: Celeriac) -> None:
        self.app = app

    def install(self) -> DjangoWorkerFixup:
        """Have this process manage Django's connections. Each process that runs tasks calls this when it starts."""
        _manage_connections()
        return self

    def close_database(self, **_: Any) -> None:
        """Close this thread's database connections."""
        connections.close_all()

    def close_cache(self) -> None:
        """Close this thread's connections to caches."""
        close_caches()


def _install_worker_fixup(**_: Any) -> None:
    DjangoWorkerFixup(get_current_app()).install()


integration._manage_connections = _install_worker_fixup  # noqa: SLF001
if worker_process_init.disconnect(_manage_connections):
    worker_process_init.connect(_install_worker_fixup)


def _install(**_: Any) -> None:
    install()


def fixup(app: Celeriac, env: str = "DJANGO_SETTINGS_MODULE") -> DjangoFixup | None:
    """Install the integration if the variable `env` is set. Name this function in ``Celery(fixups=...)``."""
    return DjangoFixup(app).install() if os.environ.get(env) else None
