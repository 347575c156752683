"""The status views for Starlette, FastAPI and other ASGI frameworks."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route, Router

from celeriac.app.base import Celeriac
from celeriac.web.status import RESPONSE_HEADERS, status_response


def status_app(app: Celeriac, *, tracebacks: bool = False) -> Router:
    """Return an ASGI application with ``/{task_id}/status/`` and ``/{task_id}/done/``. Mount it at ``/celery``.

    Args:
        app: The app whose result store is read.
        tracebacks: Include the traceback of an exception.
    """

    def respond(view: str, request: Request) -> Response:  # not a coroutine, so Starlette runs it on a thread
        return json_response(*status_response(app, request.path_params["task_id"], view, tracebacks=tracebacks))

    return Router([Route(f"/{{task_id}}/{view}/", partial(respond, view), name=view) for view in ("status", "done")])


def json_response(body: Any, status: int = 200) -> Response:
    """Return a JSON response that is not cached. It is ASCII, because task data may hold text that UTF-8 cannot."""
    return Response(json.dumps(body) + "\n", status, RESPONSE_HEADERS, "application/json")
