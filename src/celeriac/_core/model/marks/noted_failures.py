"""The key of a failure's note in the state store (`celeriac.worker.child.noted_failures`), which a retry by hand deletes."""

from __future__ import annotations

import hashlib

import msgspec
from msgspec import Struct

from celeriac._core.model.message import Message


class _CallHeaders(Struct):
    """The headers that tell a message from others with its id."""

    cancel_scope: object = None
    """It has the time of the call if the id was chosen, and so differs when the id is sent again."""
    retries: object = 0


def note_key(message: Message) -> str:
    """Return the key of a message's note, such as ``noted-failure:order-17:60e4bec8e3491f02``."""
    headers = msgspec.json.decode(message.headers, type=_CallHeaders)
    digest = hashlib.blake2b(msgspec.json.encode(headers), digest_size=8).hexdigest()
    return f"noted-failure:{message.id}:{digest}"
