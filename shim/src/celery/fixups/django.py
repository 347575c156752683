"""The Django integration, for projects that turn it on themselves instead of setting ``DJANGO_SETTINGS_MODULE``."""

from __future__ import annotations

import os
from typing import Any

from celeriac.app.base import Celeriac
from celeriac.app.django import install
from celeriac.signals import import_modules


class DjangoFixup:
    """Celery's handle on the Django integration of an app."""

    def __init__(self, app: Celeriac) -> None:
        self.app = app

    def install(self) -> DjangoFixup:
        """Set Django up before the app imports its task modules."""
        import_modules.connect(_install, sender=self.app)
        return self


def _install(**_: Any) -> None:
    install()


def fixup(app: Celeriac) -> DjangoFixup | None:
    """Install the integration if ``DJANGO_SETTINGS_MODULE`` is set. Name this function in ``Celery(fixups=...)``."""
    return DjangoFixup(app).install() if os.environ.get("DJANGO_SETTINGS_MODULE") else None
