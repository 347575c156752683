"""The status views for Flask."""

from __future__ import annotations

from typing import Any

from flask import Blueprint

from celeriac.app.base import Celeriac
from celeriac.web.status import RESPONSE_HEADERS, status_response


def status_blueprint(app: Celeriac, *, tracebacks: bool = False) -> Blueprint:
    """Return a blueprint with ``/celery/<task_id>/status/`` and ``/celery/<task_id>/done/``.

    Args:
        app: The app whose result store is read.
        tracebacks: Include the traceback of an exception.
    """

    def respond(task_id: str, view: str) -> tuple[dict[str, Any], int, dict[str, str]]:
        return *status_response(app, task_id, view, tracebacks=tracebacks), RESPONSE_HEADERS

    blueprint = Blueprint("celeriac", __name__, url_prefix="/celery")
    for view in ("status", "done"):
        blueprint.add_url_rule(f"/<task_id>/{view}/", view, respond, defaults={"view": view})
    return blueprint
