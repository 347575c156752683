"""Cameras, which take periodic snapshots of the cluster state."""

from typing import Any

from celeriac.app.base import Celeriac
from celeriac.events import snapshot
from celeriac.signals import Signal
from celery.app import app_or_default

__all__ = ["Polaroid"]

logger = snapshot.log


class Polaroid(snapshot.Polaroid):
    """The base class of cameras, with a signal before each snapshot and each cleanup."""

    shutter_signal, cleanup_signal = Signal(name="shutter_signal"), Signal(name="cleanup_signal")
    logger = logger

    def __init__(self, *args: Any, app: Celeriac | None = None, **options: Any) -> None:
        super().__init__(*args, **options)
        self.app = app_or_default(app)

    def capture(self) -> Any:
        """Send `shutter_signal` and take a snapshot."""
        self.shutter_signal.send(sender=self.state)
        return super().capture()

    def cleanup(self) -> None:
        """Send `cleanup_signal` and call `on_cleanup`."""
        self.cleanup_signal.send(sender=self.state)
        super().cleanup()
