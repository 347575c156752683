"""The gateway: an ASGI application that sends tasks, reads results and revokes tasks for clients that speak JSON.

Clients may call only the exposed tasks, and may read and revoke only the calls of those, which `Exposure` recognizes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from fnmatch import fnmatchcase
from functools import partial
from math import inf
from typing import Any

from celeriac._core.model.advice.extras import importing_extra
from celeriac._core.model.errors import AccessDenied, BrokerRejected, EncodeError, ImproperlyConfigured
from celeriac._core.model.marks.internal_tasks import BUILT_IN_PREFIXES
from celeriac._core.model.states import PENDING
from celeriac._core.system.interpreter import HAS_JSON_SCHEMAS
from celeriac.app.base import Celeriac
from celeriac.app.task import Task
from celeriac.operations import TaskStatus
from celeriac.operations.gateway.exposure import Exposure, is_marked, new_marked_id
from celeriac.operations.gateway.idempotency import KeyedCall
from celeriac.result import AsyncResult, EagerResult
from celeriac.web.arguments import TaskParameters
from celeriac.web.asgi import json_response
from celeriac.web.idempotency import default_caller, read_key, send_once
from celeriac.web.openapi import WAIT_MAX_S, CallBody, RevokeBody, openapi_document, summary_of
from celeriac.web.parameters import read_body
from celeriac.web.security import Access, AccessMiddleware, RequestError
from celeriac.web.status import check_id, read_status, server_errors, status_to_dict

with importing_extra("web", needed_by="the gateway"):
    from starlette.applications import Starlette
    from starlette.concurrency import run_in_threadpool
    from starlette.exceptions import HTTPException
    from starlette.middleware import Middleware
    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.routing import Route

_OPTIONS = ("countdown", "eta", "expires", "priority")


def gateway_app(
    app: Celeriac,
    expose: Iterable[str],
    *,
    access: Access | None = None,
    tracebacks: bool = False,
    body_bytes_max: int = 1024 * 1024,
    key_ttl_s: float = 86400,
    caller: Callable[[Request], str] = default_caller,
) -> Starlette:
    """Return the gateway as an ASGI application, which can be served or mounted in another one.

    Args:
        app: The app that sends the tasks. Its task modules are imported.
        expose: The tasks that clients may call, as names or patterns such as ``shop.*``.
        access: Who may use the gateway. By default, only clients on this machine.
        tracebacks: Include the traceback of an exception in results.
        body_bytes_max: The size limit of a request body.
        key_ttl_s: For how many seconds an ``Idempotency-Key`` is remembered.
        caller: Returns who makes a request with such a key, since each caller has its own. By default, that is
            ``scope["user"]``, or else the token together with the user name of Basic authentication.

    Raises:
        ImproperlyConfigured: An entry of `expose` matches no task, or `key_ttl_s` is not positive.
    """
    if not 0 < key_ttl_s < inf:
        raise ImproperlyConfigured(f"key_ttl_s: expected a positive number of seconds, not {key_ttl_s!r}")

    gateway = _Gateway(app, exposed_tasks(app, expose), tracebacks, body_bytes_max, key_ttl_s, caller)
    return Starlette(
        routes=[
            Route("/", gateway.describe),
            Route("/openapi.json", gateway.describe),
            Route("/tasks", gateway.list_tasks),
            Route("/tasks/{name:path}", gateway.call, methods=["POST"]),
            Route("/results/{task_id}", gateway.read),
            Route("/results/{task_id}/revoke", gateway.revoke, methods=["POST"]),
        ],
        middleware=[Middleware(AccessMiddleware, access=access)],
        exception_handlers={HTTPException: _no_route},
    )


def exposed_tasks(app: Celeriac, expose: Iterable[str]) -> dict[str, Task[Any, Any]]:
    """Return the tasks that the names and patterns select, sorted by name. Raises ImproperlyConfigured."""
    known = app._celeriac.load_tasks()
    # Patterns never match built-in tasks, because some of them call any other task.
    own = [name for name in known if not name.startswith(BUILT_IN_PREFIXES)]
    names: set[str] = set()
    for pattern in [expose] if isinstance(expose, str) else expose:
        found = [pattern] if pattern in known else [name for name in own if fnmatchcase(name, pattern)]
        if not found:
            raise ImproperlyConfigured(f"expose: {pattern!r} matches no task of the app; use the task's full name")
        names.update(found)
    return {name: app.tasks[name] for name in sorted(names)}


class _Gateway:
    """The endpoints. `celeriac.web.openapi` documents them."""

    def __init__(
        self,
        app: Celeriac,
        tasks: dict[str, Task[Any, Any]],
        tracebacks: bool,
        body_bytes_max: int,
        key_ttl_s: float,
        caller: Callable[[Request], str],
    ) -> None:
        if not HAS_JSON_SCHEMAS:
            raise ImproperlyConfigured(
                "the gateway does not run on PyPy, because it checks arguments with msgspec's JSON schemas; "
                "run it on CPython, with the same broker"
            )

        self._app = app
        self._tasks = tasks
        self._parameters = {name: TaskParameters(task) for name, task in tasks.items()}
        self._exposure = Exposure(app, tasks.keys(), self._name_of)

        self._key_ttl_s = key_ttl_s
        self._caller = caller
        self._tracebacks = tracebacks
        self._body_bytes_max = body_bytes_max

    def describe(self, request: Request) -> Response:
        """Return the OpenAPI document. Not a coroutine, so that Starlette builds it on a thread."""
        document = openapi_document(
            f"Tasks of {self._app.main or 'the app'}",
            {task: self._parameters[name] for name, task in self._tasks.items()},
            base_path=request.scope.get("root_path", ""),
            has_token=request.scope["celeriac.access"].token is not None,
        )
        return json_response(document)

    async def list_tasks(self, request: Request) -> Response:
        """Return the exposed tasks."""
        listed = [
            {
                "name": name,
                "parameters": [one.declared.name for one in self._parameters[name].all],
                "description": summary_of(task),
            }
            for name, task in self._tasks.items()
        ]
        return json_response({"tasks": listed})

    async def call(self, request: Request) -> Response:
        """Send a task, and wait for it if the request says so."""
        name = request.path_params["name"]
        if name not in self._tasks:
            raise RequestError("name", f"{name[:100]!r} is not exposed; GET /tasks lists the tasks that are", 404)
        task = self._tasks[name]

        wait_s = _read_wait(request)
        key = read_key(request)
        body = await read_body(request, CallBody, self._body_bytes_max)

        send = partial(_send, task, self._parameters[name], body)
        if key is not None:
            # The request has an Idempotency-Key. `send_once` sends the task only for the first request with that key,
            # and chooses the id.
            with server_errors("encryption_digest_key"):
                keyed = KeyedCall(task, body, self._caller(request), key, self._key_ttl_s)
            result = await send_once(task, keyed, send)
        elif task._celeriac.policy.compares_calls:
            # The task is unique or debounced, so equal calls share one run. The sender compares the call with earlier
            # ones only if it is given no id, and otherwise leaves that to a worker. So no marked id is passed.
            result = await send()
        else:
            result = await send(task_id=new_marked_id(name))

        # An id without the task's checksum does not show that it belongs to an exposed task, so that is recorded.
        if not is_marked(result.id, name):
            await run_in_threadpool(self._exposure.remember, result.id, name)

        status = status_to_dict(TaskStatus(result.id, PENDING))
        if isinstance(result, EagerResult):
            status = status_to_dict(TaskStatus(result.id, result.state, result.result))
        elif wait_s and not result.ignored:
            with suppress(RequestError):  # the task was sent, and an error would make the client send it again
                status = await self._wait(result.id, wait_s)

        response = json_response(status, 200 if status["ready"] else 202)
        response.headers["Location"] = f"{request.scope.get('root_path', '')}/results/{result.id}"
        return response

    async def read(self, request: Request) -> Response:
        """Return the state of a task, and wait for it if the request says so."""
        task_id = request.path_params["task_id"]
        wait_s = _read_wait(request)
        await self._require_exposed(task_id)
        status = await run_in_threadpool(read_status, self._app, task_id, tracebacks=self._tracebacks)
        if wait_s and not status["ready"]:
            status = await self._wait(task_id, wait_s)
        return json_response(status)

    async def revoke(self, request: Request) -> Response:
        """Revoke a task."""
        task_id = request.path_params["task_id"]
        _check_query(request)
        body = await read_body(request, RevokeBody, self._body_bytes_max)
        await self._require_exposed(task_id)
        with server_errors("broker_url"):
            tasks = self._app._celeriac.operations.without_pickle.tasks
            await run_in_threadpool(tasks.revoke, task_id, terminate=body.terminate)
        return json_response({"id": task_id}, 202)

    async def _require_exposed(self, task_id: str) -> None:
        """Raise RequestError unless the id belongs to an exposed task.

        An unknown id gets the same error as the id of a task that is not exposed, so a client cannot tell them apart.
        """
        check_id(task_id)
        with server_errors("broker_url"):
            is_exposed = await run_in_threadpool(self._exposure.contains, task_id)
        if not is_exposed:
            raise RequestError(
                "task_id", "no exposed task is known by this id; use one that the gateway has returned", 404
            )

    def _name_of(self, task_id: str) -> str | None:
        return self._app._celeriac.operations.without_pickle.tasks.name_of(task_id)

    async def _wait(self, task_id: str, wait_s: float) -> dict[str, Any]:
        with server_errors("result_backend"):
            status = await self._app._celeriac.operations.without_pickle.results.wait(task_id, wait_s)
        return await run_in_threadpool(status_to_dict, status, tracebacks=self._tracebacks)


async def _send(task: Task[Any, Any], parameters: TaskParameters, body: CallBody, **own: Any) -> AsyncResult[Any]:
    options = {name: value for name in _OPTIONS if (value := getattr(body, name)) is not None}
    if "eta" in options and "countdown" in options:
        raise RequestError("countdown", "it cannot be combined with eta")
    for name, value in options.items():
        if isinstance(value, datetime) and not 1970 <= value.year < 9999:  # another time zone must be able to hold it
            raise RequestError(name, "expected a year from 1970 to 9998")

    args, kwargs = parameters.checked(body.args, body.kwargs)
    with server_errors("broker_url"):
        try:
            return await task.aapply_async(args, kwargs, **options, **own)
        except AccessDenied:
            # The request is not at fault, and the text has names from the broker that a client must not see.
            # `server_errors` logs it and answers with 503.
            raise
        except (TypeError, ValueError, OverflowError, EncodeError, BrokerRejected) as exc:
            text = str(exc)
            field = next((name for name in options if text.startswith(name)), None)
            raise RequestError(field or ("kwargs" if body.kwargs else "args"), text[:500]) from None


def _check_query(request: Request, *known: str) -> None:
    for name in request.query_params:
        if name not in known:
            raise RequestError(name[:100], "unknown query parameter; arguments and options go into the JSON body")


def _read_wait(request: Request) -> float:
    _check_query(request, "wait")
    with suppress(ValueError):
        wait_s = float(request.query_params.get("wait", "0"))
        if 0 <= wait_s <= WAIT_MAX_S:
            return wait_s
    raise RequestError("wait", f"expected a number of seconds from 0 to {WAIT_MAX_S}")


async def _no_route(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    if error.status_code == 405:
        refusal = RequestError("method", f"{request.method} is not allowed here; see /openapi.json")
    else:
        refusal = RequestError("path", "there is no such endpoint; see /openapi.json")
    response = json_response(refusal.as_json(), error.status_code)
    response.headers.update(error.headers or {})
    return response
