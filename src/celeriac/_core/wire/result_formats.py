"""Selects the serializer for stored results that carry no content type, such as records and chord parts in Redis."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from celeriac._core.model.ports import Serializer
from celeriac._core.wire.serialization.registry import find_serializer
from celeriac._core.wire.serialization.serializers import (
    ACCEPT_DEFAULT,
    JSON,
    MsgpackSerializer,
    PickleSerializer,
    YamlSerializer,
    is_built_in,
)

_PICKLE_STARTS = (b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05")


class ResultFormats(Struct, frozen=True):
    """The result serializers of one app.

    A custom serializer may write any bytes, so only the settings can identify it. The four built-in ones start a list or
    a mapping differently, which keeps old results readable after `result_serializer` has changed.
    """

    written: str = "json"
    """The setting `result_serializer`."""
    accepted: frozenset[str] = ACCEPT_DEFAULT
    """Names or content types that may be decoded."""

    def custom(self) -> Serializer | None:
        """Return the serializer that results are written with, if it is a custom one and is accepted."""
        found = _custom(self.written)
        return None if found is None or self.accepted.isdisjoint((found.name, found.content_type)) else found

    def candidates(self, payload: bytes) -> Iterator[Serializer | str]:
        """Yield what may have written `payload`, most likely first.

        Yields:
            Accepted custom serializers, and the content type of one built-in serializer, which may not be accepted.
        """
        first = self.custom()
        if first is not None:
            yield first
        yield built_in_type(payload)
        for name in sorted(self.accepted):
            other = _custom(name)
            if other is not None and other is not first:
                yield other


def _custom(name: str) -> Serializer | None:
    found = find_serializer(name)
    return None if found is None or is_built_in(found) else found


def built_in_type(payload: bytes) -> str:
    """Return the content type of a list or mapping that a built-in serializer has written."""
    if payload.startswith((b"{", b"[")):
        return JSON.content_type
    if payload.startswith(_PICKLE_STARTS):
        return PickleSerializer.content_type
    return MsgpackSerializer.content_type if payload[:1] >= b"\x80" else YamlSerializer.content_type


JSON_ONLY = ResultFormats()
"""The formats of an app with default settings."""
