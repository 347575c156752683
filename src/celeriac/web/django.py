"""The status views for Django: ``path("celery/", include("celeriac.web.django"))``."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponseNotAllowed, JsonResponse  # pyright: ignore[reportMissingImports]
from django.urls import path  # pyright: ignore[reportMissingImports]

from celeriac._state import get_current_app
from celeriac.app.base import Celeriac
from celeriac.web.status import RESPONSE_HEADERS, status_response


def task_status(request: Any, task_id: str, app: Celeriac | None = None, tracebacks: bool = False) -> Any:
    """Return ``{"task": ...}`` with the state of a task or saved group. See `celeriac.web.status.read_status`.

    Args:
        request: Django's request.
        task_id: The id of the task or group.
        app: The app whose result store is read. Defaults to the current app.
        tracebacks: Include the traceback of an exception.
    """
    return _respond(request, app, task_id, "status", tracebacks)


def is_task_successful(request: Any, task_id: str, app: Celeriac | None = None, tracebacks: bool = False) -> Any:
    """Return ``{"task": {"id": ..., "executed": ...}}``, where ``executed`` is true after a success."""
    return _respond(request, app, task_id, "done", tracebacks)


def _respond(request: Any, app: Celeriac | None, task_id: str, view: str, tracebacks: bool) -> Any:
    if request.method not in {"GET", "HEAD"}:
        return HttpResponseNotAllowed(["GET", "HEAD"])
    app = app or get_current_app()
    body, code = status_response(app, str(task_id), view, tracebacks=tracebacks)
    return JsonResponse(body, status=code, headers=RESPONSE_HEADERS)


urlpatterns = [
    path("<str:task_id>/status/", task_status, name="celery-task_status"),
    path("<str:task_id>/done/", is_task_successful, name="celery-is_task_successful"),
]
