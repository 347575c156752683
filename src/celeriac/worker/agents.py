"""Monitoring agents that the application has loaded. This module never imports one."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Any

log = logging.getLogger("celeriac.worker")

_FLUSH_S = 2.0  # a child has five seconds to exit


def _flush_opentelemetry(trace: Any) -> None:
    flush = getattr(trace.get_tracer_provider(), "force_flush", None)  # the default provider records nothing
    if flush is not None:
        flush(int(_FLUSH_S * 1000))


_FLUSHES: dict[str, Callable[[Any], object]] = {
    "sentry_sdk": lambda module: module.flush(_FLUSH_S),
    "opentelemetry.trace": _flush_opentelemetry,
    "ddtrace.trace": lambda module: module.tracer.shutdown(_FLUSH_S),
    "newrelic.core.agent": lambda module: module.shutdown_agent(_FLUSH_S),
}
_SHIM = "use the compatibility package and its celery.Celery (see docs/celery/switching.md)"
_NEEDS = {
    "sentry_sdk": ("Sentry", "celeriac.contrib.sentry", "call celeriac.contrib.sentry.instrument()"),
    "ddtrace": ("ddtrace", "celeriac.contrib.opentelemetry", _SHIM),
    "newrelic.config": ("New Relic", "celeriac.contrib.opentelemetry", _SHIM),
}
"""By an agent's module: its name, the module through which it can see tasks, and the advice if that is not loaded."""


def flush_agents() -> None:
    """Send what the agents have buffered. A forked child does not run the exit handlers on which they rely."""
    for name, flush in _FLUSHES.items():
        if name in sys.modules:
            try:
                flush(sys.modules[name])
            except Exception as error:  # noqa: BLE001 - the process exits in any case
                log.warning("%s could not send its data: %r", name, error, extra={"action": "agent_not_flushed"})


def warn_of_unconnected_agents() -> None:
    """Warn about each loaded agent that sees tasks only through Celery."""
    for module, (name, bridge, advice) in _NEEDS.items():
        if module in sys.modules and bridge not in sys.modules:
            log.warning(
                "%s is loaded but does not record tasks; %s", name, advice, extra={"action": "agent_unconnected"}
            )
