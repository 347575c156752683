"""The request bodies of the gateway, and its OpenAPI document."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any, Literal
from urllib.parse import quote

import msgspec
from msgspec import Meta, Struct

from celeriac import __version__
from celeriac._core.model.message import PRIORITY_MAX
from celeriac.app.task import Task
from celeriac.web.arguments import TaskParameters, annotation_schemas

WAIT_MAX_S = 300
KEY_HEADER = "Idempotency-Key"
KEY_CHARS_MAX = 255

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
_KEY = {
    "name": KEY_HEADER,
    "in": "header",
    "description": "Requests with one key give one task. 409: the first is in progress. 422: it had another body.",
    "schema": {"type": "string", "minLength": 1, "maxLength": KEY_CHARS_MAX},
}
_TASK_ID = {"name": "task_id", "in": "path", "required": True, "schema": {"type": "string"}}


def _content(schema: str) -> dict[str, Any]:
    return {"content": {"application/json": {"schema": _reference(schema)}}}


def _operation(name: str, summary: str, schema: str, responses: dict[str, str], **fields: Any) -> dict[str, Any]:
    described = {code: {"description": text, **_content(schema)} for code, text in responses.items()}
    errors = {"4XX": "The request is refused.", "5XX": "The broker or result store cannot serve the request."}
    described |= {code: {"description": text, **_content("Error")} for code, text in errors.items()}
    return {"operationId": name, "summary": summary, **fields, "responses": described}


def summary_of(task: Task[Any, Any]) -> str:
    """Return the first paragraph of a task's docstring."""
    return inspect.cleandoc(task.__doc__ or "").partition("\n\n")[0]


def openapi_document(
    title: str, tasks: Mapping[Task[Any, Any], TaskParameters], *, base_path: str, has_token: bool
) -> dict[str, Any]:
    """Return the OpenAPI 3.1 document of a gateway that exposes `tasks` below `base_path`."""
    _, bodies = msgspec.json.schema_components((CallBody, RevokeBody), ref_template="#/components/schemas/{name}")
    any_call = bodies.pop("CallBody")
    of_annotation, components = annotation_schemas(tasks.values())

    calls = {}
    for task, parameters in tasks.items():
        properties = {**any_call["properties"], **parameters.schemas(of_annotation)}
        body = {**any_call, "title": task.name, "properties": properties}
        call = _operation(
            f"call.{task.name}",
            summary_of(task) or f"Send {task.name}.",
            "Status",
            {"200": "The task has finished, successfully or not.", "202": "The task was sent."},
            parameters=[_WAIT, _KEY],
            requestBody={"content": {"application/json": {"schema": body}}},
        )
        calls[f"/tasks/{quote(task.name)}"] = {"post": call}

    listing = _operation("listTasks", "List the tasks that can be called.", "TaskList", {"200": "The tasks."})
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
            **calls,
            "/results/{task_id}": {"get": read},
            "/results/{task_id}/revoke": {"post": revoke},
        },
        "components": {
            "schemas": {**bodies, **components, **_RESPONSE_SCHEMAS},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }
