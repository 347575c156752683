"""Reading of a request's query or JSON body into a msgspec struct, with errors that name the field."""

from __future__ import annotations

import re
from typing import TypeVar

import msgspec
from starlette.requests import ClientDisconnect, Request

from celeriac.web.security import RequestError

T = TypeVar("T")

_FIELD = re.compile(r"at `\$\.(?P<invalid>\w+)|(?:unknown|required) field `(?P<field>[^`]{1,100})")
"""Finds the key in an error message of msgspec."""


def _refusal(exc: msgspec.ValidationError, whole: str) -> RequestError:
    named = _FIELD.search(str(exc))
    field = (named["invalid"] or named["field"]) if named else whole
    return RequestError(field, str(exc)[:300])


def read_query(request: Request, kind: type[T]) -> T:
    """Return the query parameters. Raises RequestError."""
    try:
        return msgspec.convert(dict(request.query_params), kind, strict=False)
    except msgspec.ValidationError as exc:
        raise _refusal(exc, "query") from None


async def read_body(request: Request, kind: type[T], bytes_max: int) -> T:
    """Return the JSON body. An empty one counts as ``{}``. Raises RequestError."""
    data = bytearray()
    try:
        async for chunk in request.stream():
            data += chunk
            if len(data) > bytes_max:
                raise RequestError("body", f"it is larger than {bytes_max} bytes", 413)
        return msgspec.json.decode(data or b"{}", type=kind)
    except msgspec.ValidationError as exc:
        raise _refusal(exc, "body") from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, ClientDisconnect) as exc:
        raise RequestError("body", f"expected a JSON object in UTF-8: {exc}") from None
