"""Completes Sentry's Celery integration, and is imported with it.

That integration wraps `apply_async`, `send_task` and the synchronous body of a task. It would miss the messages of
workflows and of `adelay`, which are sent in other ways, and the failures of coroutine tasks.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import sentry_sdk

from celeriac import Task, signals
from celeriac.contrib.sentry import add_trace_headers, report_failures
from celery.app.base import Celery

_is_decided: ContextVar[bool] = ContextVar("celery_sentry_decided", default=False)
"""Whether Sentry has seen this call, and has left out the trace only if it was told to."""


def _seen_by_sentry(send: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(send)
    def marked(*args: Any, **kwargs: Any) -> Any:
        token = _is_decided.set(True)
        try:
            return send(*args, **kwargs)
        finally:
            _is_decided.reset(token)

    return marked


def _integration() -> Any:
    if not hasattr(sentry_sdk, "get_client"):  # version 1, which lacks the scopes that this module needs
        return None
    return sentry_sdk.get_client().get_integration("celery")


@signals.before_task_publish.connect
def _propagate(headers: dict[str, Any], **_: Any) -> None:
    if not _is_decided.get() and getattr(_integration(), "propagate_traces", False):
        add_trace_headers(headers)


Task.apply_async = _seen_by_sentry(Task.apply_async)
Celery.send_task = _seen_by_sentry(Celery.send_task)
report_failures(only_if=_integration)
