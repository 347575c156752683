"""What the agents of New Relic and Datadog expect of Celery's worker."""

from __future__ import annotations

import importlib
import inspect
import logging
import sys
from typing import Any

from celeriac._core.model.runs.context import _FROM_MESSAGE
from celeriac._core.runtime.signals import celeryd_after_setup, worker_process_init

logger = logging.getLogger("celeriac.worker")


def _has_new_relic() -> bool:
    """Return whether the agent is initialized, and let it wrap `build_tracer` if so."""
    if "newrelic.config" not in sys.modules:
        return False
    importlib.import_module("celery.app.trace")
    return "newrelic.hooks.application_celery" in sys.modules


@worker_process_init.connect
def _prepare_agents(**_: Any) -> None:
    if _has_new_relic():
        importlib.import_module("newrelic.agent").register_application()
    if "ddtrace" in sys.modules:
        _FROM_MESSAGE["headers"] = _headers_with_nested  # type: ignore[index]


def _headers_with_nested(source: Any) -> Any:
    """Return ``request.headers``. ddtrace sends its headers inside one named ``headers``, and reads them outside it."""
    headers = source.fields.headers
    nested = headers.get("headers") if headers else None
    return {**headers, **nested} if isinstance(nested, dict) else dict(headers)


@celeryd_after_setup.connect
def _warn_of_coroutines(instance: Any, **_: Any) -> None:
    if _has_new_relic():
        names = sorted(name for name, task in instance.app.tasks.items() if inspect.iscoroutinefunction(task.run))
        if names:
            logger.warning("New Relic does not record async def tasks: %s", ", ".join(names))
