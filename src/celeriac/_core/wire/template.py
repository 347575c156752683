"""Encoding of the calls of one task that differ only in their id and their arguments.

`encode_call` encodes one sample of such a call, in which a placeholder stands for each header that varies. Every
message is then a copy of that sample with the placeholders filled in, and so equal to what `encode_call` would return.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from celeriac._core.model.calls.call import Call
from celeriac._core.model.errors import EncodeError
from celeriac._core.model.message import Message
from celeriac._core.wire.protocol2 import NO_LINKS, encode_call, encode_json_arguments, name_body_path
from celeriac._core.wire.reprs import args_text, kwargs_text
from celeriac._core.wire.serialization.serializers import JSON

_PLACEHOLDER = "\0varies\0"

_encode = msgspec.json.Encoder().encode


class MessageTemplate:
    """Makes the messages of calls that are equal to `call`, except for their id and their arguments.

    Args:
        call: A call in JSON that has neither links, compression nor texts of its own.
        allows_stubs: As for `encode_call`.

    Raises:
        EncodeError: `call` cannot be encoded.
    """

    def __init__(self, call: Call, *, allows_stubs: bool) -> None:
        self._call = replace(call, args=(), kwargs={})
        self._allows_stubs = allows_stubs
        self._sample = encode_call(
            replace(self._call, id=_PLACEHOLDER, argsrepr=_PLACEHOLDER, kwargsrepr=_PLACEHOLDER), JSON
        )
        self.eta_at = self._sample.eta_at
        """When each of its messages is due, or None if that is at once."""

        # The id stands in the header `id` and, if the call starts a workflow, in `root_id`. The two texts follow.
        *self._around_id, self._between_texts, self._end = self._sample.headers.split(_encode(_PLACEHOLDER))

    def fill(self, task_id: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Message:
        """Return the message of one call, whose `args` are exactly a tuple or a list. Raises as `encode_call` does."""
        try:
            body, has_stubs = encode_json_arguments(args, kwargs, NO_LINKS, self._allows_stubs)
        except EncodeError as exc:
            raise name_body_path(exc) from exc.__cause__

        try:
            argsrepr = _encode(args_text(args, has_stubs))
            kwargsrepr = _encode(kwargs_text(kwargs, has_stubs)) if kwargs else b'"{}"'
        except UnicodeEncodeError:  # the `repr` of an object has a lone surrogate, which needs the standard encoder
            return encode_call(replace(self._call, id=task_id, args=args, kwargs=kwargs), JSON)

        before_texts = _encode(task_id).join(self._around_id)
        headers = b"".join((before_texts, argsrepr, self._between_texts, kwargsrepr, self._end))
        return replace(self._sample, id=task_id, headers=headers, body=body)
