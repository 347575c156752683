"""The console as an ASGI application: static pages, and the JSON endpoints that they call."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import FileResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from celeriac.app.base import Celeriac
from celeriac.beat import EntryNotFound, InvalidEntry
from celeriac.console.actions import (
    drop_dead_letters,
    pause_queue,
    pause_schedule,
    purge_queue,
    resume_queue,
    resume_schedule,
    retry_dead_letters,
    revoke_task,
    trigger_schedule,
)
from celeriac.console.cluster import SAMPLE_S, Cluster
from celeriac.console.pages import activity, dead_letters, describe_app, messages, queues, schedules, workers
from celeriac.console.tasks import runs, task
from celeriac.console.workflow import workflow
from celeriac.model.errors import CeleriacError, ImproperlyConfigured, OperationalError
from celeriac.model.introspection import resolved_hints
from celeriac.web.asgi import json_response
from celeriac.web.parameters import read_body, read_query
from celeriac.web.security import Access, AccessMiddleware, RequestError

log = logging.getLogger("celeriac.console")

Handler = Callable[[Cluster, Any], Any]
"""Returns JSON data, given the cluster and ``params``. The annotation of ``params`` says what a request may contain."""

_READERS: dict[str, Handler] = {
    "activity": activity,
    "queues": queues,
    "messages": messages,
    "workers": workers,
    "schedules": schedules,
    "dead": dead_letters,
    "runs": runs,
    "task": task,
    "workflow": workflow,
}
_ACTIONS: dict[str, Handler] = {
    "queues/pause": pause_queue,
    "queues/resume": resume_queue,
    "queues/purge": purge_queue,
    "schedules/pause": pause_schedule,
    "schedules/resume": resume_schedule,
    "schedules/trigger": trigger_schedule,
    "dead/retry": retry_dead_letters,
    "dead/drop": drop_dead_letters,
    "task/revoke": revoke_task,
}
_STATIC = Path(__file__).with_name("static")
_BODY_BYTES_MAX = 1024 * 1024
_PAGE_HEADERS = {
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
}


def console_app(app: Celeriac, *, access: Access | None = None) -> Starlette:
    """Return the console as an ASGI application, which can be served or mounted in another one.

    Args:
        app: The app whose broker, stores and workers are shown. Its task modules are imported.
        access: Who may use the console, and whether it is read-only. By default, only clients on this machine.
    """
    app.load_tasks()
    cluster = Cluster(app)

    async def index(_request: Request) -> Response:
        return FileResponse(_STATIC / "index.html", headers=_PAGE_HEADERS)

    def info(request: Request) -> Response:
        return json_response({**describe_app(cluster), "read_only": request.scope["celeriac.access"].read_only})

    async def keep_sampling() -> None:
        while True:
            await run_in_threadpool(cluster.sample_depths)
            await asyncio.sleep(SAMPLE_S)

    @asynccontextmanager
    async def lifespan(_console: Starlette) -> AsyncGenerator[None]:
        sampling = asyncio.create_task(keep_sampling())
        try:
            yield
        finally:
            sampling.cancel()
            await asyncio.wait([sampling])
            cluster.close()

    return Starlette(
        routes=[
            Route("/", index),
            Route("/api/info", info),
            *(Route(f"/api/{path}", _endpoint(cluster, handler)) for path, handler in _READERS.items()),
            *(
                Route(f"/api/{path}", _endpoint(cluster, handler), methods=["POST"])
                for path, handler in _ACTIONS.items()
            ),
            Mount("/static", StaticFiles(directory=_STATIC)),
        ],
        middleware=[Middleware(AccessMiddleware, access=access)],
        lifespan=lifespan,
    )


def _endpoint(cluster: Cluster, handler: Handler) -> Callable[[Request], Awaitable[Response]]:
    kind = resolved_hints(handler)["params"]

    async def respond(request: Request) -> Response:
        is_action = request.method == "POST"
        params = await read_body(request, kind, _BODY_BYTES_MAX) if is_action else read_query(request, kind)
        try:
            answer = await run_in_threadpool(handler, cluster, params)
        except RequestError:
            raise
        except (EntryNotFound, InvalidEntry) as exc:
            raise RequestError("name", str(exc), 404 if isinstance(exc, EntryNotFound) else 409) from exc
        except (ImproperlyConfigured, NotImplementedError) as exc:
            return json_response({"error": str(exc)}, 501)
        except CeleriacError as exc:
            return json_response({"error": str(exc)}, 503 if isinstance(exc, OperationalError) else 409)
        if is_action:
            cluster.forget_cached()
            log.info("%s %.500r", request.url.path, params, extra={"action": "console_action"})
        return json_response(msgspec.to_builtins(answer))

    return respond
