"""Signed headers: a copy of a message's headers inside its signed body.

Celery does not sign headers, so anyone with write access to the broker could attach another task name to a validly
signed body. Celery ignores the copy. Celeriac rejects a message whose headers differ from it.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Union

from msgspec.structs import replace

from celeriac._core.model.calls.call import Call, RequestFields
from celeriac._core.model.calls.options import HEADER_OPTIONS
from celeriac._core.model.errors import DecodeError, EncodeError, SignatureError
from celeriac._core.wire.headers import STANDARD_HEADERS, aware
from celeriac._core.wire.serialization.json import decode, encode_text

SIGNED_HEADERS_KEY = "celeriac-seal"
"""The key of the copy in the body's links mapping."""

_SIGNED_FIELDS = (
    "id",
    "task",
    "eta",
    "expires",
    "time_limit_s",
    "soft_time_limit_s",
    "stamped_headers",
    "stamps",
    "reply_to",
    *(option.field for option in HEADER_OPTIONS if option.is_signed),
)
"""The signed fields, common to `Call` and `RequestFields`. Log texts are excluded, and so is routing, because operators
move messages.
"""


def _facts(source: Union[Call, RequestFields], headers: Mapping[str, Any]) -> dict[str, Any]:
    facts: dict[str, Any] = {}
    for name in _SIGNED_FIELDS:
        value = getattr(source, name)
        facts[name] = aware(value).timestamp() if isinstance(value, datetime) else value
    facts["root_id"] = source.root_id or source.id
    facts["headers"] = dict(headers)
    return facts


def encode_signed_headers(call: Call) -> str:
    """Return the copy of the headers for a call's message. May raise `EncodeError`."""
    taken = STANDARD_HEADERS.intersection(call.headers)
    if taken:
        raise EncodeError(
            f"headers: {min(taken)!r} is a standard header and cannot be a custom one of a signed or encrypted message"
        )
    facts = _facts(call, call.headers)
    if not call.reply_to:
        del facts["reply_to"]  # brokers may fill in an empty reply_to
    return encode_text(facts)


def check_signed_headers(fields: RequestFields, links: Mapping[str, Any], is_required: bool) -> RequestFields:
    """Verify the headers of a signed message and return its fields without any unsigned custom headers.

    Raises:
        SignatureError: A header was changed, or the copy is missing and `is_required` is true.
        DecodeError: The copy is malformed.
    """
    text = links.get(SIGNED_HEADERS_KEY)
    if text is None:
        if is_required:
            raise SignatureError(
                "its headers are not signed (Celery never signs them); set security_signed_headers=False to accept it"
            )
        return fields

    signed = decode(text.encode()) if isinstance(text, str) else None
    names = signed.get("headers") if isinstance(signed, dict) else None
    if not isinstance(signed, dict) or not isinstance(names, dict):
        raise DecodeError("the seal in the signed body cannot be read")

    own = {name: fields.headers[name] for name in names if name in fields.headers}
    came: Any = decode(encode_text(_facts(fields, own)).encode("ascii"))
    for name, value in signed.items():
        if value != came.get(name):
            raise SignatureError(
                f"{name} was changed in transit: signed as {_shown(value)}, received as {_shown(came.get(name))}"
            )

    return replace(fields, headers=own)


def _shown(value: Any) -> str:
    return repr(value)[:80]
