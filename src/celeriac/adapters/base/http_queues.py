"""The base class of brokers on an HTTP service that gives a claim a new id whenever it is renewed."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any

import httpx  # pyright: ignore[reportMissingImports]

from celeriac.adapters.base.simple_broker import SimpleBroker
from celeriac.adapters.base.stored_fields import error_of_status
from celeriac.model.errors import CeleriacError


class HttpClaim:
    """A claim, with the service's current description of it."""

    def __init__(self, fields: dict[str, Any]) -> None:
        self.fields = fields
        self.lock = threading.Lock()


def failed_handles(handles: Sequence[HttpClaim], operation: Callable[[dict[str, Any]], bool]) -> list[HttpClaim]:
    """Call `operation` with the fields of each handle, which it may update. Return those for which it is False."""
    failed: list[HttpClaim] = []
    for handle in handles:
        with handle.lock:  # an acknowledgement must not use the id that a renewal is replacing
            if not operation(handle.fields):
                failed.append(handle)
    return failed


class HttpBroker(SimpleBroker):
    """A `SimpleBroker` with an httpx client. A subclass sets `_base_url`."""

    _base_url: str
    _client: Any

    def _connect(self) -> None:
        self._client = httpx.Client(base_url=self._base_url, timeout=httpx.Timeout(30, connect=self.timeout_s))

    def _disconnect(self) -> None:
        self._client.close()

    def _translate(self, exc: Exception) -> type[CeleriacError]:
        return error_of_status(getattr(getattr(exc, "response", None), "status_code", None))
