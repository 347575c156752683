"""Logging of server errors."""

from __future__ import annotations

import logging
from typing import Any

log = logging.getLogger("celeriac.worker")


def log_server_error(action: str, text: str, **fields: Any) -> None:
    """Log a server error as a warning, with `fields` as structured data."""
    log.warning("%s", text, extra={"action": action, "data": fields})
