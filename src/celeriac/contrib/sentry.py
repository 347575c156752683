"""Error reports with Sentry: one event for each failed task, in the trace of the code that sent it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from contextvars import ContextVar
from typing import Any

import sentry_sdk  # pyright: ignore[reportMissingImports]

from celeriac import signals
from celeriac._core.model.calls.hidden import ENCRYPTED_TEXT, hides_all
from celeriac.app.task import Task

__all__ = ["instrument"]

_runs: ContextVar[tuple[_RunScope, ...]] = ContextVar("celeriac_sentry_runs", default=())
"""The runs in progress. There are several if a task runs another eagerly."""
_conditions: list[Callable[[], object]] = []
"""The `only_if` of each call of `report_failures`. Failures are reported while any of them returns a true value."""


def instrument() -> None:
    """Report the failed tasks of this process to Sentry, and send the current trace with each task. Idempotent.

    Call it in the module that creates the app, before or after ``sentry_sdk.init``.
    """
    signals.before_task_publish.connect(add_trace_headers)
    report_failures(lambda: True)


def report_failures(only_if: Callable[[], object]) -> None:
    """Do the part of `instrument` that concerns running tasks, whenever `only_if` returns a true value."""
    _conditions.append(only_if)
    signals.task_prerun.connect(_start_run)
    signals.task_failure.connect(_report)
    signals.task_postrun.connect(_end_run)


def add_trace_headers(headers: dict[str, Any], **_: Any) -> None:
    """Add the current trace to the headers of a message, unless they name one."""
    if "sentry-trace" not in headers and (parent := sentry_sdk.get_traceparent()):
        headers["sentry-trace"] = parent
        if baggage := sentry_sdk.get_baggage():
            headers["baggage"] = ",".join(filter(None, (headers.get("baggage"), baggage)))


class _RunScope(ExitStack):
    """The Sentry scope of one run, which keeps its tags and breadcrumbs from other runs."""

    def __init__(self, task: Task[Any, Any]) -> None:
        super().__init__()
        request = task.request
        self.task_id = request.id
        self.reported: BaseException | None = None
        """The last exception that Sentry has captured during this run. `_report` does not send that one again."""
        scope = self.enter_context(sentry_sdk.isolation_scope())
        if not request.is_eager and sentry_sdk.get_current_span() is None:
            scope.clear_breadcrumbs()
            sentry_sdk.continue_trace(dict(request.headers or {}))
        scope.set_tag("celery_task_id", request.id)
        scope.add_event_processor(self._process)
        self._name = task.name
        self._is_encrypted = hides_all(request)

    def _process(self, event: Any, hint: Any) -> Any:
        """Edit an event of this run before Sentry sends it, or return None to drop it."""
        if getattr(hint.get("log_record"), "action", "") == "task.raised":
            return None  # the log line would be a second event for the same failure
        self.reported = hint["exc_info"][1] if hint.get("exc_info") else self.reported
        event.setdefault("transaction", self._name)
        # The text of an exception and the local variables may contain the decrypted arguments.
        if self._is_encrypted:
            for kind in ("exception", "threads"):
                for each in event.get(kind, {}).get("values", ()):
                    if "value" in each:
                        each["value"] = ENCRYPTED_TEXT
                    for frame in (each.get("stacktrace") or {}).get("frames", ()):
                        frame.pop("vars", None)
        return event


def _is_enabled() -> bool:
    return any(condition() for condition in _conditions)


def _start_run(task: Task[Any, Any], **_: Any) -> None:
    if _is_enabled():
        _runs.set((*_runs.get(), _RunScope(task)))


def _end_run(task_id: str, **_: Any) -> None:
    runs = _runs.get()
    if runs and runs[-1].task_id == task_id:
        _runs.set(runs[:-1])
        runs[-1].close()


def _report(sender: Any, task_id: str, exception: BaseException, **_: Any) -> None:
    if isinstance(exception, sender.throws) or not _is_enabled():
        return
    run = next((run for run in _runs.get() if run.task_id == task_id), None)
    if run is None:  # the process that ran it has died, or it was rejected
        with _RunScope(sender):
            sentry_sdk.capture_exception(exception)
    elif run.reported is not exception:
        sentry_sdk.capture_exception(exception)
