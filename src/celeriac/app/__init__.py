"""The application and its tasks."""

from __future__ import annotations

from celeriac.app.base import Celeriac, Celery

__all__ = ["Celeriac", "Celery"]
