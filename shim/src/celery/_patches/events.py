"""The methods that Celery's receiver of events inherits from kombu's `ConsumerMixin`, and that monitors call."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from celeriac.events.receiver import Receiver
from celery._attributes import extends


@extends(Receiver)
class _Receiver:
    def consume(
        self: Any, limit: int | None = None, timeout: float | None = None, safety_interval: float = 1, **options: Any
    ) -> Iterator[None]:
        """Handle events, and yield after each one. `safety_interval` has no effect."""
        # Not through `self`, because an override of `itercapture` may call this method, as Celery's own does.
        for _ in _itercapture(self, limit, timeout, options.get("wakeup", True)):
            yield

    def run(self: Any, _tokens: int = 1, **options: Any) -> None:
        """Handle events until `should_stop` is set."""
        for _ in self.consume(limit=None, **options):
            pass


_itercapture = Receiver.itercapture
