"""A task's output stream as server-sent events. Importing sse-starlette patches Uvicorn, so import this only to use it."""

from __future__ import annotations

import json
import re
import time
from collections.abc import AsyncIterator
from typing import Any

from sse_starlette import EventSourceResponse, ServerSentEvent
from starlette.requests import Request
from starlette.responses import Response

from celeriac._core.model.errors import OperationalError
from celeriac._features.output.reader import StreamReader
from celeriac.app.base import Celeriac
from celeriac.result import StreamEvent
from celeriac.web.security import RequestError
from celeriac.web.status import RESPONSE_HEADERS, as_json_value, server_errors

_END_ID = "end"
_OFFSET = re.compile(r"[0-9]{1,18}")
_RECONNECT_MS = 1000
_SEND_TIMEOUT_S = 30.0


def stream_response(app: Celeriac, request: Request, task_id: str, *, timeout_s: float) -> Response:
    """Return a response with the events after the request's ``Last-Event-ID``. It blocks for the first read.

    Raises:
        RequestError: The header is invalid, or the app cannot keep streams.
    """
    last_id = request.headers.get("Last-Event-ID") or "0"
    if last_id == _END_ID:
        return Response(status_code=204, headers=RESPONSE_HEADERS)  # tells a browser to stop reconnecting
    if not _OFFSET.fullmatch(last_id):
        raise RequestError("Last-Event-ID", "expected the id of an event; leave it out to read from the start")

    with server_errors("result_backend"):
        reader = app._celeriac.operations.without_pickle.results.stream(task_id, after=int(last_id))
        try:
            stored_events = reader.read()
        except OperationalError:
            # A browser gives up for good after any status but 200. The response reads again, and waits or reports.
            stored_events = []

    messages = _messages(reader, stored_events, timeout_s)
    return EventSourceResponse(messages, headers=RESPONSE_HEADERS, send_timeout=_SEND_TIMEOUT_S)


async def _messages(
    reader: StreamReader, events: list[StreamEvent], timeout_s: float
) -> AsyncIterator[ServerSentEvent]:
    deadline = time.monotonic() + timeout_s
    yield ServerSentEvent(retry=_RECONNECT_MS)

    while True:
        for event in events:
            yield ServerSentEvent(json.dumps(_data_of(event)), event=event.kind, id=str(event.offset))
            if event is not events[-1] and time.monotonic() >= deadline:
                return

        if reader.is_finished:
            yield ServerSentEvent(json.dumps({"status": reader.state}), event="end", id=_END_ID)
            return

        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            return

        try:
            with server_errors("result_backend"):
                events = await reader.await_events(remaining_s)
        except RequestError as error:
            yield ServerSentEvent(json.dumps(error.as_json()), event="unavailable")
            return


def _data_of(event: StreamEvent) -> dict[str, Any]:
    if event.kind == "discard":
        return {"discarded": event.discarded}
    if event.kind == "gap":
        return {"reason": event.value}
    return {"value": as_json_value(event.value), "source": event.source}
