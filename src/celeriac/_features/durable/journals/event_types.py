"""The type that a wait expects of an event, against which a sender checks its value.

The sender's process may lack the application's classes. A wait therefore records the `Shape` of each of its types,
in the write that suspends the task. The run itself never reads that. A deploy may change the type while the task waits,
so a sender can force an event that does not fit.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from celeriac._core.wire.codec.shapes import Shape, ShapeReader, describe
from celeriac._features.durable.rules.records import Wait

_DEPTH_MAX = 4
_SHAPE_BYTES_MAX = 2000
"""A shape has as many levels of fields as fit into this."""
_TEXT_CHARS_MAX = 400


class EventType(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a wait has recorded of the type of one event."""

    shape: Shape

    @property
    def text(self) -> str:
        """The type for display, such as ``Approval {by: str}``."""
        text = describe(self.shape)
        return text if len(text) <= _TEXT_CHARS_MAX else text[:_TEXT_CHARS_MAX] + "..."


def encode_event_type(annotation: Any, *, with_choices: bool) -> bytes:
    """Return an encoded `EventType`, or no bytes if the annotation cannot be described."""
    try:
        return _cached_encoding(annotation, with_choices)
    except TypeError:  # it is not hashable
        return _cached_encoding.__wrapped__(annotation, with_choices)


@lru_cache(maxsize=1024)
def _cached_encoding(annotation: Any, with_choices: bool) -> bytes:
    reader = ShapeReader(with_choices=with_choices)
    try:
        shape = Shape()
        for depth in range(_DEPTH_MAX + 1):
            deeper_shape = reader.read(annotation, depth)
            if len(msgspec.msgpack.encode(deeper_shape)) > _SHAPE_BYTES_MAX:
                break
            shape = deeper_shape
        return b"" if shape == Shape() else msgspec.msgpack.encode(EventType(shape))
    except (OverflowError, TypeError, ValueError):  # msgpack cannot encode a choice, such as a very large number
        return b""


def event_types_of(wait: Wait) -> dict[str, EventType]:
    """Return the types that a wait has recorded, by event name."""
    found = {}
    for name, data in wait.event_types.items():
        with suppress(msgspec.MsgspecError):  # a later version may record more, and the event is then not checked
            found[name] = msgspec.msgpack.decode(data, type=EventType)
    return found
