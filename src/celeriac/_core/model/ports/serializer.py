"""The serializer port."""

from __future__ import annotations

from typing import Any, Protocol


class Serializer(Protocol):
    """A converter between values and bytes."""

    name: str
    content_type: str
    content_encoding: str

    def dumps(self, value: Any) -> bytes:
        """Serialize a value.

        Raises:
            EncodeError: The value cannot be serialized. The message names the offending part.
        """
        ...

    def loads(self, data: bytes) -> Any:
        """Deserialize a value.

        Raises:
            DecodeError: The data is invalid.
        """
        ...
