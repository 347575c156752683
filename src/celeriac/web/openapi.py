"""The request bodies of the gateway, and its OpenAPI document."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct

from celeriac import __version__
from celeriac.model.message import PRIORITY_MAX

WAIT_MAX_S = 300

_Seconds = Annotated[float, Meta(ge=0, le=10 * 365 * 86400)]
_Time = Annotated[datetime, Meta(tz=True)]


class CallBody(Struct, forbid_unknown_fields=True):
    """The arguments and options of a call. Times have a time zone, and durations are in seconds."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    countdown: _Seconds | None = None
    eta: _Time | None = None
    expires: _Seconds | _Time | None = None
    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] | Literal["high", "normal", "low"] | None = None


class RevokeBody(Struct, forbid_unknown_fields=True):
    """The options of a revocation. With terminate, a running task is stopped too."""

    terminate: bool = False


def _object(required: Sequence[str], **properties: dict[str, Any]) -> dict[str, Any]:
    return {"type": "object", "required": list(required), "properties": properties}


def _typed(kind: str | list[str], description: str) -> dict[str, Any]:
    return {"type": kind, "description": description}


def _reference(name: str) -> dict[str, str]:
    return {"$ref": f"#/components/schemas/{name}"}


_RESPONSE_SCHEMAS = {
    "Status": _object(
        ("id", "status", "ready", "result", "progress"),
        id=_typed("string", "The id of the task or group."),
        status=_typed("string", "PENDING (waiting or unknown), SUCCESS, FAILURE, REVOKED, or an intermediate state."),
        ready=_typed("boolean", "Whether the state is final."),
        result={"description": "The return value, the text of the exception, or the data of an intermediate state."},
        progress={"anyOf": [_reference("Progress"), {"type": "null"}]},
        exc=_typed("string", "The class name of the exception."),
        traceback=_typed("string", "Only if the gateway shows tracebacks."),
        unreadable=_typed("string", "Why the stored result cannot be shown."),
        total=_typed("integer", "The number of tasks in a group."),
        completed=_typed("integer", "The number of a group's tasks that succeeded."),
        failed=_typed("integer", "The number of a group's tasks that failed or were revoked."),
    ),
    "Progress": _object(
        ("done", "total", "percent", "message"),
        done=_typed("number", "The finished amount of work."),
        total=_typed(["number", "null"], "The whole amount of work, if it is known."),
        percent=_typed(["number", "null"], "From 0 to 100."),
        message=_typed("string", "What the task is doing."),
    ),
    "TaskList": _object(
        ("tasks",),
        tasks={
            "type": "array",
            "items": _object(
                ("name", "parameters", "description"),
                name=_typed("string", "The name to call the task by."),
                parameters={"type": "array", "items": {"type": "string"}},
                description=_typed("string", "The first paragraph of the task's docstring."),
            ),
        },
    ),
    "Revoked": _object(("id",), id=_typed("string", "The id of the task.")),
    "Error": _object(
        ("error", "field"),
        error=_typed("string", "What is wrong."),
        field=_typed("string", "The header, parameter, JSON key or setting that the error is about."),
    ),
}

_WAIT = {
    "name": "wait",
    "in": "query",
    "description": "Seconds to wait for the task to finish.",
    "schema": {"type": "number", "minimum": 0, "maximum": WAIT_MAX_S, "default": 0},
}
_TASK_ID = {"name": "task_id", "in": "path", "required": True, "schema": {"type": "string"}}


def _content(schema: str) -> dict[str, Any]:
    return {"content": {"application/json": {"schema": _reference(schema)}}}


def _operation(name: str, summary: str, schema: str, responses: dict[str, str], **fields: Any) -> dict[str, Any]:
    described = {code: {"description": text, **_content(schema)} for code, text in responses.items()}
    errors = {"4XX": "The request is refused.", "5XX": "The broker or result store cannot serve the request."}
    described |= {code: {"description": text, **_content("Error")} for code, text in errors.items()}
    return {"operationId": name, "summary": summary, **fields, "responses": described}


def openapi_document(title: str, names: Sequence[str], *, base_path: str, has_token: bool) -> dict[str, Any]:
    """Return the OpenAPI 3.1 document of a gateway that exposes the tasks `names` below `base_path`."""
    _, bodies = msgspec.json.schema_components((CallBody, RevokeBody), ref_template="#/components/schemas/{name}")
    name = {"name": "name", "in": "path", "required": True, "schema": {"type": "string", "enum": list(names)}}
    listing = _operation("listTasks", "List the tasks that can be called.", "TaskList", {"200": "The tasks."})
    call = _operation(
        "callTask",
        "Send a task.",
        "Status",
        {"200": "The task has finished, successfully or not.", "202": "The task was sent."},
        parameters=[name, _WAIT],
        requestBody=_content("CallBody"),
    )
    read = _operation(
        "getResult", "Read the state of a task.", "Status", {"200": "The state."}, parameters=[_TASK_ID, _WAIT]
    )
    revoke = _operation(
        "revokeTask",
        "Revoke a task.",
        "Revoked",
        {"202": "The task will not start."},
        parameters=[_TASK_ID],
        requestBody=_content("RevokeBody"),
    )
    return {
        "openapi": "3.1.0",
        "info": {"title": title, "version": __version__},
        "servers": [{"url": base_path or "/"}],
        "security": [{"token": []}] if has_token else [],
        "paths": {
            "/tasks": {"get": listing},
            "/tasks/{name}": {"post": call},
            "/results/{task_id}": {"get": read},
            "/results/{task_id}/revoke": {"post": revoke},
        },
        "components": {
            "schemas": {**bodies, **_RESPONSE_SCHEMAS},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }
