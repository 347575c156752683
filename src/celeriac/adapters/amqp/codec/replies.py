"""Decoding of the methods without content that a server sends, both replies and notifications."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from struct import Struct, error
from typing import Any, NamedTuple, Union

from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import decode_table
from celeriac.adapters.amqp.codec.frames import Method

Kind = tuple[int, int]
"""The (class id, method id) pair that identifies a method."""

CONNECTION_START: Kind = (10, 10)
CONNECTION_TUNE: Kind = (10, 30)
CONNECTION_OPEN_OK: Kind = (10, 41)
CONNECTION_CLOSE: Kind = (10, 50)
CONNECTION_CLOSE_OK: Kind = (10, 51)
CONNECTION_BLOCKED: Kind = (10, 60)
CONNECTION_UNBLOCKED: Kind = (10, 61)
CONNECTION_UPDATE_SECRET_OK: Kind = (10, 71)
CHANNEL_OPEN_OK: Kind = (20, 11)
CHANNEL_FLOW: Kind = (20, 20)
CHANNEL_CLOSE: Kind = (20, 40)
CHANNEL_CLOSE_OK: Kind = (20, 41)
EXCHANGE_DECLARE_OK: Kind = (40, 11)
EXCHANGE_BIND_OK: Kind = (40, 31)
QUEUE_DECLARE_OK: Kind = (50, 11)
QUEUE_BIND_OK: Kind = (50, 21)
QUEUE_PURGE_OK: Kind = (50, 31)
QUEUE_DELETE_OK: Kind = (50, 41)
BASIC_QOS_OK: Kind = (60, 11)
BASIC_CONSUME_OK: Kind = (60, 21)
BASIC_CANCEL: Kind = (60, 30)
BASIC_CANCEL_OK: Kind = (60, 31)
BASIC_GET_OK: Kind = (60, 71)
BASIC_GET_EMPTY: Kind = (60, 72)
CONFIRM_SELECT_OK: Kind = (85, 11)


class ConnectionStart(NamedTuple):
    """connection.start: the server's greeting."""

    version: tuple[int, int]
    properties: Mapping[str, Any]
    mechanisms: tuple[str, ...]
    """The supported authentication mechanisms."""
    locales: tuple[str, ...]


class ConnectionTune(NamedTuple):
    """connection.tune: the limits that the server offers. 0 means no limit."""

    channel_max: int
    frame_max: int
    heartbeat_s: int


class Close(NamedTuple):
    """The server closes the channel, or the connection if the method came on channel 0."""

    code: int
    text: str
    class_id: int
    """Class of the method that caused the close, or 0 if no method did."""
    method_id: int


class Blocked(NamedTuple):
    """connection.blocked: a resource alarm stops the server from accepting messages on this connection."""

    reason: str


class Unblocked(NamedTuple):
    """connection.unblocked: the resource alarm has cleared."""


class Flow(NamedTuple):
    """channel.flow: the channel must pause publishing, or may resume."""

    active: bool


class DeclareOk(NamedTuple):
    """queue.declare-ok: the queue exists."""

    queue: str
    messages: int
    """Number of ready messages."""
    consumers: int


class CountOk(NamedTuple):
    """A queue was purged or deleted."""

    messages: int
    """Number of messages removed."""


class ConsumeOk(NamedTuple):
    """basic.consume-ok: the consumer has started."""

    tag: str


class CancelOk(NamedTuple):
    """basic.cancel-ok: the consumer has stopped, and no more deliveries follow."""

    tag: str


class CancelledByServer(NamedTuple):
    """basic.cancel: the server stopped a consumer because its queue was deleted or is moving."""

    tag: str
    nowait: bool


class GetEmpty(NamedTuple):
    """basic.get-empty: the queue had no message."""


class EmptyReply(NamedTuple):
    """A reply without arguments of interest, or an unknown method."""

    class_id: int
    method_id: int


Reply = Union[
    ConnectionStart,
    ConnectionTune,
    Close,
    Blocked,
    Unblocked,
    Flow,
    DeclareOk,
    CountOk,
    ConsumeOk,
    CancelOk,
    CancelledByServer,
    GetEmpty,
    EmptyReply,
]

_BIT = Struct(">B")
_CODE = Struct(">H")
_COUNT = Struct(">I")
_COUNTS = Struct(">II")
_TUNE = Struct(">HIH")
_PAIR = Struct(">HH")
_VERSION = Struct(">BB")


class _Reader:
    """A reader for the arguments of one method. Truncated input raises struct.error or IndexError."""

    __slots__ = ("_args", "_at")

    def __init__(self, args: bytes) -> None:
        self._args = args
        self._at = 0

    def short(self) -> str:
        """Read a short string, replacing invalid UTF-8."""
        return self._take(1, self._args[self._at]).decode("utf-8", "replace")

    def long(self) -> bytes:
        """Read a long string."""
        return self._take(4, _COUNT.unpack_from(self._args, self._at)[0])

    def _take(self, length_bytes: int, size: int) -> bytes:
        start = self._at + length_bytes
        self._at = start + size
        if self._at > len(self._args):
            raise ProtocolError("a string is longer than the method that contains it")
        return self._args[start : self._at]

    def fixed(self, layout: Struct) -> tuple[Any, ...]:
        """Read fixed-size numbers."""
        values = layout.unpack_from(self._args, self._at)
        self._at += layout.size
        return values

    def table(self) -> Mapping[str, Any]:
        """Read a field table."""
        table, self._at = decode_table(self._args, self._at)
        return table


def _start(read: _Reader) -> ConnectionStart:
    major, minor = read.fixed(_VERSION)
    properties = read.table()
    mechanisms, locales = (tuple(read.long().decode("utf-8", "replace").split()) for _ in range(2))
    return ConnectionStart((major, minor), properties, mechanisms, locales)


def _close(read: _Reader) -> Close:
    (code,) = read.fixed(_CODE)
    text = read.short()
    return Close(code, text, *read.fixed(_PAIR))


def _cancelled(read: _Reader) -> CancelledByServer:
    tag = read.short()
    return CancelledByServer(tag, bool(read.fixed(_BIT)[0] & 1))


_READERS: Mapping[Kind, Callable[[_Reader], Reply]] = {
    CONNECTION_START: _start,
    CONNECTION_TUNE: lambda read: ConnectionTune(*read.fixed(_TUNE)),
    CONNECTION_CLOSE: _close,
    CONNECTION_BLOCKED: lambda read: Blocked(read.short()),
    CONNECTION_UNBLOCKED: lambda _: Unblocked(),
    CHANNEL_FLOW: lambda read: Flow(bool(read.fixed(_BIT)[0] & 1)),
    CHANNEL_CLOSE: _close,
    QUEUE_DECLARE_OK: lambda read: DeclareOk(read.short(), *read.fixed(_COUNTS)),
    QUEUE_PURGE_OK: lambda read: CountOk(*read.fixed(_COUNT)),
    QUEUE_DELETE_OK: lambda read: CountOk(*read.fixed(_COUNT)),
    BASIC_CONSUME_OK: lambda read: ConsumeOk(read.short()),
    BASIC_CANCEL: _cancelled,
    BASIC_CANCEL_OK: lambda read: CancelOk(read.short()),
    BASIC_GET_EMPTY: lambda _: GetEmpty(),
}


def read_method(method: Method) -> Reply:
    """Parse a method's arguments. Unknown and argumentless methods give `EmptyReply`. Raises ProtocolError."""
    kind = (method.class_id, method.method_id)
    read = _READERS.get(kind)
    if read is None:
        return EmptyReply(*kind)
    try:
        return read(_Reader(method.args))
    except (error, IndexError) as exc:
        raise ProtocolError(f"the method {kind} cannot be read: {exc}") from None
