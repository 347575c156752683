"""Reading of a request's query or JSON body into a msgspec struct, with errors that name the field."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Sequence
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


def _refuse_repeated(pairs: Sequence[tuple[str, object]]) -> None:
    """Raise RequestError for a name that has several values. To keep only the last could drop a filter."""
    for name, count in Counter(name for name, _ in pairs).items():
        if count > 1:
            raise RequestError(name[:100], f"it is given {count} times; give it once")


def read_query(request: Request, kind: type[T]) -> T:
    """Return the query parameters. Raises RequestError."""
    _refuse_repeated(request.query_params.multi_items())
    try:
        return msgspec.convert(dict(request.query_params), kind, strict=False)
    except msgspec.ValidationError as exc:
        raise _refusal(exc, "query") from None


async def read_body(request: Request, kind: type[T], bytes_max: int, *, has_filters: bool = False) -> T:
    """Return the JSON body. An empty one counts as ``{}``. If it `has_filters`, no key may repeat. Raises RequestError."""
    data = bytearray()
    try:
        async for chunk in request.stream():
            data += chunk
            if len(data) > bytes_max:
                raise RequestError("body", f"it is larger than {bytes_max} bytes", 413)

        body = msgspec.json.decode(data or b"{}", type=kind)
        if has_filters:  # msgspec does not report a repeated key. Numbers stay text, because `int` refuses long ones.
            json.loads(data or b"{}", object_pairs_hook=_refuse_repeated, parse_int=str)
        return body
    except msgspec.ValidationError as exc:
        raise _refusal(exc, "body") from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, ClientDisconnect) as exc:
        raise RequestError("body", f"expected a JSON object in UTF-8: {exc}") from None
