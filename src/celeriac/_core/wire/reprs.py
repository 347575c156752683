"""The texts that show a call's arguments, `argsrepr` and `kwargsrepr`, where the sender has left them out.

For nested arguments, making those texts costs more than encoding the body, and for most calls nobody reads them. A
sender may therefore write a *stub* into either header, which says that the text is the `saferepr` of a part of the
body. The call ``pay.delay({"order": 17})`` then gives::

    headers  {..., "argsrepr":"<tuple in body>","kwargsrepr":"{}", ...}
    body     [[{"order":17}],{}, {"callbacks": null, "errbacks": null, "chain": null, "chord": null}]

It does so only for small, plain JSON that decodes to exactly what was sent, so `reprs_of` returns the very text that
the sender would have made. That text is not masked. Whoever shows it masks it afterwards, like any other.

`RequestFields` never has a stub. A `Head` may, because the body is not decoded for it: see `with_reprs`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from celeriac._core.model.message import Head, Message
from celeriac._core.wire.saferepr import saferepr
from celeriac._core.wire.serialization.json import LARGE_BYTES

TUPLE_STUB = "<tuple in body>"
LIST_STUB = "<list in body>"
DICT_STUB = "<dict in body>"
ARGS_STUBS = (TUPLE_STUB, LIST_STUB)
"""A tuple, because a set would hash each text that is looked up."""
BODY_BYTES_MAX = LARGE_BYTES + 100
"""Each body with a stub is smaller. The 100 bytes are for the links, which follow the arguments."""

_decode_plain = msgspec.json.Decoder().decode
"""Unlike the JSON serializer, it restores no typed values, and so runs no code of the application."""


def args_text(args: Sequence[Any], is_stub: bool) -> str:
    """Return the header `argsrepr` for a sender."""
    if not args:
        return "()"  # also for an empty list, as in Celery
    if is_stub:
        return TUPLE_STUB if type(args) is tuple else LIST_STUB
    return saferepr(args)


def kwargs_text(kwargs: Mapping[str, Any], is_stub: bool) -> str:
    """Return the header `kwargsrepr` for a sender."""
    if type(kwargs) is dict and not kwargs:
        return "{}"
    return DICT_STUB if is_stub else saferepr(kwargs)


def has_stub(argsrepr: str | None, kwargsrepr: str | None) -> bool:
    """Return whether the sender has left either text out."""
    return argsrepr in ARGS_STUBS or kwargsrepr == DICT_STUB


def reprs_of(message: Message, argsrepr: str, kwargsrepr: str) -> tuple[str, str]:
    """Return the two headers of a message with each stub replaced by its text, which is not masked. Never raises.

    The body is decoded anew, because a task may have changed its arguments. A stub stays if the body is not small JSON.
    """
    if not has_stub(argsrepr, kwargsrepr) or len(message.body) >= BODY_BYTES_MAX:
        return argsrepr, kwargsrepr
    if message.content_type != "application/json":
        return argsrepr, kwargsrepr

    try:
        body: Any = _decode_plain(message.body)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return argsrepr, kwargsrepr
    if type(body) is not list or [*map(type, body)] != [list, dict, dict]:
        return argsrepr, kwargsrepr

    args, kwargs, _ = body
    if argsrepr in ARGS_STUBS:
        argsrepr = saferepr(tuple(args) if argsrepr == TUPLE_STUB else args)
    if kwargsrepr == DICT_STUB:
        kwargsrepr = saferepr(kwargs)
    return argsrepr, kwargsrepr


def with_reprs(head: Head, message: Message) -> Head:
    """Return the head of a message with its `reprs_of`. The caller has to mask them before they are shown."""
    if not has_stub(head.argsrepr, head.kwargsrepr):
        return head
    argsrepr, kwargsrepr = reprs_of(message, head.argsrepr, head.kwargsrepr)
    return replace(head, argsrepr=argsrepr, kwargsrepr=kwargsrepr)
