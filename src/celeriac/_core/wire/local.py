"""Messages that stay in this process, for eager runs that do not serialize their arguments."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import structs

from celeriac._core.model.calls.call import Call, RequestFields
from celeriac._core.model.message import Message
from celeriac._core.wire.protocol2 import decode_request, encode_call, links_of
from celeriac._core.wire.serialization.serializers import accepted_serializer


class LocalMessage(Message, frozen=True, gc=True):
    """A message that has its request as objects instead of a body. It is never published."""

    request: RequestFields | None = None


def local_message(call: Call, accept: Collection[str]) -> LocalMessage:
    """Return the message of a call. Its arguments, and those of the steps that follow it, remain the same objects."""
    empty = structs.replace(call, args=(), kwargs={}, callbacks=None, errbacks=None, chain=None, chord=None)
    bare = encode_call(empty, accepted_serializer(call.serializer, accept))
    fields = decode_request(bare, {call.serializer, *accept})
    request = structs.replace(fields, args=call.args, kwargs=call.kwargs, **links_of(call))
    return LocalMessage(**structs.asdict(bare), request=request)
