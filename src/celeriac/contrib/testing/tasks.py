"""Celery's import path for `celeriac.testing.tasks`."""

from __future__ import annotations

from celeriac.testing.tasks import ping

__all__ = ["ping"]
