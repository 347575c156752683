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

_PLAIN_WORDS = {
    r" - at `\$\.\w+`$": "",  # the error begins with this field anyway
    r" - at `\$\.(.*)`$": r" (in \1)",
    r"^Object missing required field `\w+`": "it is missing",
    r"^Object contains unknown field `[^`]*`": "there is no such parameter",
    r"^Invalid enum value (.*)": r"\1 is not among the choices",
    r"^Expected `str` of length >= 1\b": "it is empty",
    r"^Expected `str` matching regex '.*'": "it has a character that is not allowed",
    r"^Expected": "expected",
    r" of length <= (\d+)": r" of a length of at most \1",
    r" <= ": " of at most ",
    r" >= ": " of at least ",
    r", got ": ", not ",
}
"""Rewrites the error messages of msgspec, in this order. The people who read them have filled in a form."""
_TYPES = re.compile(r"`(\w+(?: \| \w+)*)`")
_TYPE_WORDS = {
    "int": "a whole number",
    "float": "a number",
    "str": "a text",
    "bool": "true or false",
    "array": "a list",
    "object": "an object",
}


def _in_plain_words(message: str) -> str:
    """Turn ``Expected `int` <= 100 - at `$.by``` into ``expected a whole number of at most 100``."""
    for pattern, replacement in _PLAIN_WORDS.items():
        message = re.sub(pattern, replacement, message)
    return _TYPES.sub(lambda found: " or ".join(_TYPE_WORDS.get(name, name) for name in found[1].split(" | ")), message)


def _refusal(exc: msgspec.ValidationError, whole: str) -> RequestError:
    named = _FIELD.search(str(exc))
    field = (named["invalid"] or named["field"]) if named else whole
    return RequestError(field, _in_plain_words(str(exc)[:300]))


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
