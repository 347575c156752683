"""Decoding of the methods without content that a server sends, both replies and notifications, with `pika.spec`."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from celeriac.adapters.amqp.codec import spec
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.frames import Method

if TYPE_CHECKING:
    from pika import amqp_object

Reply: TypeAlias = "amqp_object.Method"
Kind: TypeAlias = type["amqp_object.Method"]
"""The class of a method, such as ``spec.Queue.DeclareOk``."""


def kind_of(method: Method) -> Kind | None:
    """Return the class of a method, or None if it is unknown."""
    return spec.methods.get(method.class_id << 16 | method.method_id)


def read_method(method: Method) -> Reply | None:
    """Parse a method's arguments, or return None if it is unknown. Raises ProtocolError."""
    kind = kind_of(method)
    if kind is None:
        return None

    try:
        return kind().decode(method.args)
    except Exception as exc:  # pika has no one class for the errors of malformed input
        raise ProtocolError(f"the method {kind.NAME} cannot be read: {exc!r}") from exc


def as_text(value: str | bytes | None) -> str:
    """Return a string argument as text.

    pika returns bytes for a long string, and for a short one that is not UTF-8. RabbitMQ sends such a string when it
    cuts a reply text in the middle of a character.
    """
    if isinstance(value, bytes):
        return value.decode("utf-8", "replace")
    return value or ""
