"""Printing of events, as by ``celery events --dump``."""

from __future__ import annotations

from typing import Any, TextIO

from celeriac.app.base import Celeriac
from celeriac.events import dumper
from celery.app import app_or_default


class Dumper(dumper.Dumper):
    """A handler that prints events to `out`, by default standard output."""

    def __init__(self, out: TextIO | None = None) -> None:
        super().__init__()
        self.out = out

    def say(self, msg: str) -> None:
        """Print a line."""
        print(msg, file=self.out, flush=True)

    def on_event(self, ev: dict[str, Any]) -> None:
        """Print an event."""
        self.say(self.line(ev))


def evdump(app: Celeriac | None = None, out: TextIO | None = None) -> None:
    """Print an app's events until the program is interrupted."""
    app_or_default(app).events.Receiver(handlers={"*": Dumper(out).on_event}).capture()
