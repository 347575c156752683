"""Logging of server errors, with suppression of repeats."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

log = logging.getLogger("celeriac.worker")


def log_server_error(action: str, text: str, **fields: Any) -> None:
    """Log a server error as a warning, with `fields` as structured data."""
    log.warning("%s", text, extra={"action": action, "data": fields})


class LogOnce:
    """A reporter that logs a persistent error when it starts and when its text changes, not on every attempt."""

    def __init__(self, report: Callable[..., None]) -> None:
        self._report = report
        self._last_texts: dict[str, str] = {}

    def __call__(self, action: str, text: str) -> None:
        """Report an error unless it repeats the last one for `action`."""
        if self._last_texts.get(action) != text:
            self._last_texts[action] = text
            self._report(action, text)

    def clear(self, action: str) -> None:
        """Mark the error for `action` as resolved, so that it is logged again if it recurs."""
        self._last_texts.pop(action, None)
