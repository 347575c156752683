"""Handles for brokers on an HTTP service that gives a claim a new id whenever it is renewed."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any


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
