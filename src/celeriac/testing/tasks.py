"""The ping task that checks whether a test worker is running."""

from __future__ import annotations

from celeriac.app.decorators import shared_task


@shared_task(name="celery.ping")
def ping() -> str:
    """Return ``"pong"``."""
    return "pong"
