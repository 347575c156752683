"""Celery's exit code after a cold shutdown. It is imported with the node."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from celeriac._core.engine.events import StopRequested
from celeriac.worker.node.loop import Node
from celery._attributes import extends

_announce_stop = Node._announce_stop  # noqa: SLF001


@extends(Node)
class _Node:
    def _announce_stop(self: Any, signal_name: str, request: StopRequested) -> StopRequested:
        # Celery exits with 0, although `worker_shutting_down` gets 1.
        announced = _announce_stop(self, signal_name, request)
        return replace(announced, code=0) if self._stops.is_cold else announced
