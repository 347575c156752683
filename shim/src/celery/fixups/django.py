"""The Django integration, for projects that turn it on themselves instead of setting ``DJANGO_SETTINGS_MODULE``."""

from __future__ import annotations

from typing import Any

from celeriac.app.django import install
from celeriac.signals import import_modules


class DjangoFixup:
    """Celery's handle on the Django integration of an app."""

    def __init__(self, app: Any) -> None:
        self.app = app

    def install(self) -> DjangoFixup:
        """Set Django up before the app imports its task modules."""
        import_modules.connect(_install, sender=self.app)
        return self


def _install(**_: Any) -> None:
    install()
