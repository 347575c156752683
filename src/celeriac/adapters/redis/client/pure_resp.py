"""A RESP encoder and parser in pure Python, with the part of the hiredis interface that the client uses.

It is used if hiredis is not installed. The parser of redis-py cannot take its place: it is private, reads from the
socket itself, and drops the codes of error replies.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class HiredisError(Exception):
    """The data is not valid RESP."""


class PushNotification(list[Any]):
    """A RESP3 push message, as opposed to the reply to a command."""


def pack_command(command: tuple[bytes | str | int | float, ...]) -> bytes:
    """Encode one command. Strings are encoded as UTF-8."""
    parts = [b"*%d\r\n" % len(command)]
    for argument in command:
        data = bytes(argument) if isinstance(argument, (bytes, bytearray, memoryview)) else str(argument).encode()
        parts += (b"$%d\r\n" % len(data), data, b"\r\n")
    return b"".join(parts)


_KINDS = b"+-:$*_%>"
"""The types of RESP2, and those of RESP3 that HELLO, MGET and subscriptions use."""
_INCOMPLETE = object()
_OPENED = object()
"""What `Reader._element` returns after the header of an *aggregate*: an array, a map or a push message."""


class Reader:
    """An incremental parser. Elements that have arrived are parsed once, however a reply is split.

    Args:
        replyError: Converts the text of an error reply to the value that `gets` returns.
        notEnoughData: The value that `gets` returns until a reply is complete.
    """

    def __init__(self, replyError: Callable[[str], object], notEnoughData: object) -> None:  # noqa: N803 - as in hiredis
        self._error = replyError
        self._nothing = notEnoughData
        self._buffer = bytearray()
        self._open: list[tuple[bytes, int, list[Any]]] = []
        """The type, length and elements of each incomplete aggregate, outermost first."""

    def feed(self, data: bytes | bytearray, offset: int, size: int) -> None:
        """Append `size` received bytes, starting at `offset`."""
        self._buffer += data[offset : offset + size]

    def gets(self) -> Any:
        """Return the next complete reply. Raises `HiredisError`."""
        try:
            while (value := self._element()) is not _INCOMPLETE:
                # A complete value joins the innermost open aggregate. If that fills it, the aggregate is in turn a
                # complete value for the next outer one.
                while value is not _OPENED:
                    if not self._open:
                        return value
                    kind, length, elements = self._open[-1]
                    elements.append(value)
                    if len(elements) < length:
                        break
                    self._open.pop()
                    value = _aggregate(kind, elements)
        except (ValueError, TypeError) as exc:
            raise HiredisError(f"Protocol error, {exc}") from exc
        return self._nothing

    def _element(self) -> Any:
        """Remove and return the next scalar, or open the next aggregate."""
        buffer = self._buffer
        kind = bytes(buffer[:1])
        if kind not in _KINDS:
            raise ValueError(f"got {kind!r} as reply type byte")

        end = buffer.find(b"\r\n")
        if end < 0:
            return _INCOMPLETE
        # The line "$5\r\n" announces a string of 5 bytes, and "*2\r\n" an array of 2 elements.
        line = bytes(buffer[1:end])
        end = end + 2

        value: Any
        if kind == b"+":
            value = line
        elif kind == b"-":
            value = self._error(line.decode("utf-8", "replace"))
        elif kind == b":":
            value = int(line)
        elif kind == b"_" or (length := int(line)) < 0:
            value = None
        elif kind == b"$":
            if len(buffer) < end + length + 2:
                return _INCOMPLETE
            value = bytes(buffer[end : end + length])
            end = end + length + 2
        elif length:
            self._open.append((kind, 2 * length if kind == b"%" else length, []))
            value = _OPENED
        else:
            value = _aggregate(kind, [])

        del buffer[:end]
        return value


def _aggregate(kind: bytes, elements: list[Any]) -> object:
    if kind == b"%":
        return dict(zip(elements[::2], elements[1::2], strict=True))
    return PushNotification(elements) if kind == b">" else elements
