"""Socket transport to one Redis server, with RESP parsing, timeouts and error translation."""

from __future__ import annotations

import io
import os
import socket
import ssl
import time
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from typing import Any, Final

from celeriac._core.system.sockets import NATIVE_DONT_WAIT, connect_unix, pack_timeout, tune_tcp, wait_readable
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.base.green import step_timeout_s
from celeriac.adapters.base.tls import TlsOptions, handshake_error, tls_error
from celeriac.adapters.redis.client import resp
from celeriac.adapters.redis.client.errors import InvalidReply, ServerError, connection_error, translate_error

Argument = bytes | str | int | float
Command = Sequence[Argument]


class _Nothing(Enum):
    NOTHING = "nothing"

    def __repr__(self) -> str:
        return "NOTHING"


NOTHING: Final = _Nothing.NOTHING
"""Sentinel value for "no reply yet", needed because None is a valid reply."""

_CHUNK_BYTES = 1 << 18
_LARGE_BYTES = 1 << 14
"""hiredis copies an argument several times while it packs a command, which is slow from about this size."""
_PIECE_ARGUMENTS = 1000
"""A command with more arguments is packed in pieces of this many."""
_ENDED = (EOFError, ConnectionError)
# The kernel treats a timeout of 0 as "no timeout".
_SHORTEST_S = 0.001
# A nearby server replies faster than a sleeping core wakes up, so busy-poll this long before blocking. When replies
# arrive in time, that costs no more CPU than sleeping. When they do not, it backs off to every 64th exchange.
_SPIN_NS = 60_000
_SPIN_MISSES_MAX = 6
_SLOWEST_BYTES_PER_S = 1_000_000
"""The timeout grows by the transfer time at this speed. Otherwise a large reply would time out on every attempt."""
_CORES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def was_closed_by_peer(error: StoreUnavailable) -> bool:
    """Return whether a transport has raised this error because the peer closed or reset the connection."""
    return isinstance(error.__cause__, _ENDED)


def pack(commands: Sequence[Command]) -> bytes:
    """Encode commands as RESP. Numbers use Python's formatting.

    The command ``("GET", "a")`` becomes the lines ``*2``, ``$3``, ``GET``, ``$1`` and ``a``, each ended by CRLF.

    Raises:
        StoreRejected: A string cannot be encoded, for example because it contains a lone surrogate.
    """
    one = resp.pack_command
    parts: list[bytes] = []
    try:
        for command in map(tuple, commands):
            if len(command) > _PIECE_ARGUMENTS:
                return _pack_in_pieces(commands)

            last = command[-1]
            if type(last) is bytes and len(last) > _LARGE_BYTES:
                # The last argument is packed empty and then replaced, so that hiredis does not copy it.
                head = one((*command[:-1], b"")).removesuffix(b"0\r\n\r\n")  # type: ignore[arg-type]
                parts += (head, b"%d\r\n" % len(last), last, b"\r\n")
            else:
                parts.append(one(command))  # type: ignore[arg-type]
        return b"".join(parts)
    except UnicodeEncodeError as exc:
        raise StoreRejected(f"a string for the Redis server cannot be encoded: {exc}") from None


def _pack_in_pieces(commands: Sequence[Command]) -> bytes:
    """Encode commands with one copy of their arguments in memory. Packing a command at once takes three."""
    request = io.BytesIO()
    for command in commands:
        request.write(b"*%d\r\n" % len(command))
        for start in range(0, len(command), _PIECE_ARGUMENTS):
            piece = resp.pack_command(tuple(command[start : start + _PIECE_ARGUMENTS]))  # type: ignore[arg-type]
            header_size = piece.index(b"\n") + 1
            request.write(memoryview(piece)[header_size:])
    return request.getvalue()


class RedisTransport:
    """One socket to a Redis server. Not thread-safe.

    Any socket failure closes it, so that a reply is never matched to the wrong request.
    """

    _sock: socket.socket | None = None

    def __init__(self) -> None:
        self._kernel_timeouts = False
        """Whether the socket is blocking and the kernel enforces its timeouts (SO_RCVTIMEO), instead of Python."""
        self._spins = False
        """Whether an exchange busy-polls briefly for its reply before it blocks."""
        self._spin_pause = 0
        """The number of further exchanges that skip the busy-poll, after one that found nothing."""
        self._spin_misses = 0
        self._wait_s = 0.0
        """The timeout that is set on the socket."""

        self._chunk = bytearray()
        """The buffer for reads. It is allocated once a socket is open, so that a refused attempt to connect needs none."""
        self._reader = self._fresh_reader()
        self._gets = self._reader.gets

        self.where = ""
        """A description of the server for messages. Contains no secrets."""
        self.trips = 0
        """The number of round trips made."""
        self.errors_seen = 0
        """The number of error replies received."""

    def __del__(self) -> None:
        # Close explicitly, so that a transport that was never closed does not leave its socket to the garbage
        # collector.
        self.close()

    @property
    def is_open(self) -> bool:
        """Whether the socket is open. The peer may have closed its end unnoticed."""
        return self._sock is not None

    def fileno(self) -> int:
        """Return the socket's descriptor. Once it is readable, read until NOTHING, as more replies may be buffered.

        Raises:
            StoreUnavailable: The transport is closed.
        """
        return self._socket().fileno()

    def open_socket(self, target: tuple[str, int] | str, timeout_s: float, tls: TlsOptions | None) -> None:
        """Connect to a host and port or to a Unix socket path.

        Raises:
            StoreUnavailable: The server is unreachable.
            StoreMisconfigured: Permission was denied or TLS negotiation failed.
        """
        self.close()
        self.where = f"Redis at {target}" if isinstance(target, str) else f"Redis at {target[0]}:{target[1]}"
        # Not kept for the next connection, because certificates on disk may be renewed while the process runs.
        context = tls and tls.context()

        try:
            sock = _create_socket(target, timeout_s)
        except PermissionError as exc:
            raise StoreMisconfigured(f"{self.where} cannot be reached: {exc}; check the socket's permissions") from exc
        except (OSError, UnicodeError) as exc:
            raise StoreUnavailable(f"{self.where} cannot be reached: {str(exc) or type(exc).__name__}") from exc

        try:
            if tls and context:
                host = target[0] if isinstance(target, tuple) else "localhost"
                sock = context.wrap_socket(sock, server_hostname=tls.server_hostname or host)
        except BaseException as exc:
            sock.close()
            if isinstance(exc, OSError):
                raise handshake_error(exc, self.where) from exc
            raise

        # Kernel timeouts save a system call per read. Monkey-patched and TLS sockets need Python's timeouts.
        self._kernel_timeouts = (
            bool(NATIVE_DONT_WAIT) and type(sock) is socket.socket and socket.socket.__module__ == "socket"
        )
        self._spins = self._kernel_timeouts and _CORES > 1
        self._spin_pause = 0
        self._spin_misses = 0
        self._wait_s = 0.0

        self._reader = self._fresh_reader()
        self._gets = self._reader.gets

        if self._kernel_timeouts:
            sock.settimeout(None)
        self._chunk = self._chunk or bytearray(_CHUNK_BYTES)
        self._sock = sock
        self._set_timeout(timeout_s)

    def close(self) -> None:
        """Close the socket. Idempotent. Sends nothing to the server, so it is safe in a forked child."""
        sock = self._sock
        self._sock = None
        if sock is not None:
            with suppress(OSError):
                sock.close()

    def exchange(self, data: bytes, count: int, timeout_s: float) -> list[Any]:
        """Write `data` and return the next `count` replies. Error replies are returned as values.

        Without `data`, it only reads the replies to what was written before.

        Raises:
            StoreUnavailable: The connection failed. `maybe_done` is set unless no byte was sent.
        """
        if data:
            self.write(data, timeout_s)
            self.trips += 1

        gets = self._gets
        replies: list[Any] = []
        try:
            deadline = 0.0
            if self._spins:
                self._spin()
            while len(replies) < count:
                reply = gets()
                if reply is not NOTHING:
                    replies.append(reply)
                    continue

                # The clock is first read when a reply has to be waited for. Each byte received extends the deadline.
                if not deadline:
                    deadline = time.monotonic() + timeout_s
                elif step_timeout_s(deadline) < 0:
                    raise TimeoutError
                deadline += self._fill(timeout_s) / _SLOWEST_BYTES_PER_S
        except BaseException as exc:
            # The server disconnects after a protocol error, such as an oversized value. Report that error if it came.
            refusal = _as_protocol_error(replies[-1]) if replies and isinstance(exc, _ENDED) else None
            self._fail(exc if refusal is None else translate_error(refusal, self.where), timeout_s, sent=True)
            raise
        return replies

    def write(self, data: bytes, timeout_s: float) -> None:
        """Write `data` without waiting for a reply. Raises `StoreUnavailable` if the connection fails."""
        sock = self._sock or self._socket()
        if timeout_s != self._wait_s:
            self._set_timeout(timeout_s)

        try:
            sent = sock.send(data)
        except BaseException as exc:
            self._fail(exc, timeout_s, sent=False)
            raise

        if sent < len(data):
            try:
                sock.sendall(memoryview(data)[sent:])
            except BaseException as exc:
                refusal = self._read_protocol_error() if isinstance(exc, _ENDED) else None
                self._fail(exc if refusal is None else translate_error(refusal, self.where), timeout_s, sent=True)
                raise

    def write_available(self, data: bytes) -> bytes:
        """Write as much of `data` as is possible without blocking, and return the rest. Raises like `write`.

        Like `exchange`, it then polls for the reply of a nearby server, for some microseconds.
        """
        sock = self._sock or self._socket()
        flags = NATIVE_DONT_WAIT if self._kernel_timeouts else 0
        if not flags and self._wait_s:
            self._set_timeout(0.0)
        self.trips += 1

        rest = data
        try:
            while rest:  # TLS writes one record at a time
                rest = rest[sock.send(rest, flags) :]
            if self._spins:
                self._spin()
        except (BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError):
            pass
        except BaseException as exc:
            self._fail(exc, 0.0, sent=len(rest) < len(data))
            raise
        return rest

    def _read_protocol_error(self) -> ServerError | None:
        """Return the protocol error, if any, that the server sent before it closed the connection mid-request."""
        with suppress(OSError, EOFError, resp.HiredisError):
            while (found := _as_protocol_error(reply := self._gets())) is None:
                if reply is NOTHING:
                    self._fill(0.0)
            return found
        return None

    def receive(self, timeout_s: float) -> Any:
        """Return the next reply, or NOTHING after `timeout_s`. A timeout leaves the connection usable.

        Raises:
            StoreUnavailable: The connection was lost.
        """
        reply = self._buffered()
        if reply is not NOTHING:
            return reply

        self._socket()
        deadline = time.monotonic() + timeout_s
        try:
            while True:
                try:
                    self._fill(timeout_s)
                except (BlockingIOError, TimeoutError, ssl.SSLWantReadError):
                    return NOTHING
                reply = self._gets()
                if reply is not NOTHING:
                    return reply
                timeout_s = max(0.0, deadline - time.monotonic())
        except BaseException as exc:
            self._fail(exc, timeout_s, sent=True)
            raise

    def read_available(self, replies: list[Any], count: int) -> None:
        """Add the replies that have arrived to a list, until it has `count`. Raises like `receive`, and never blocks."""
        gets = self._gets
        try:
            for _ in range(count - len(replies)):
                while (reply := gets()) is NOTHING:
                    self._fill(0.0)
                replies.append(reply)
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return
        except BaseException as exc:
            self._fail(exc, 0.0, sent=True)
            raise

    def read_buffered(self) -> Any:
        """Return the next reply that has already been received, or NOTHING. Raises like `receive`.

        For callers that poll the descriptor afterwards, which reveals any data that arrived later.
        """
        return self._buffered() if self._kernel_timeouts else self.receive(0.0)  # poll() cannot see TLS buffers

    def _buffered(self) -> Any:
        try:
            return self._gets()
        except resp.HiredisError as exc:
            self._fail(exc, 0.0, sent=True)
            raise

    def is_stale(self) -> bool:
        """Between exchanges, check without blocking whether the connection has closed or has unsolicited data."""
        sock = self._sock
        if sock is None:
            return True
        return bool(wait_readable([sock.fileno()], 0))

    def _fill(self, timeout_s: float) -> int:
        """Read into the parser, waiting if needed, and return the byte count. Raises socket errors and `EOFError`."""
        sock = self._sock
        if sock is None:
            raise EOFError
        chunk = self._chunk
        flags = NATIVE_DONT_WAIT if self._kernel_timeouts and timeout_s <= 0 else 0
        if not flags and timeout_s != self._wait_s:
            self._set_timeout(timeout_s)
        size = sock.recv_into(chunk, _CHUNK_BYTES, flags)
        if not size:
            raise EOFError
        self._reader.feed(chunk, 0, size)  # type: ignore[arg-type]  # any buffer will do
        return size

    def _spin(self) -> None:
        """Busy-poll briefly for data, backing off exponentially after each miss."""
        if self._spin_pause > 0:
            self._spin_pause -= 1
            return

        chunk = self._chunk
        receive = self._socket().recv_into
        until_ns = time.monotonic_ns() + _SPIN_NS
        while True:
            try:
                size = receive(chunk, _CHUNK_BYTES, NATIVE_DONT_WAIT)
            except BlockingIOError:
                if time.monotonic_ns() < until_ns:
                    continue
                self._spin_misses = min(self._spin_misses + 1, _SPIN_MISSES_MAX)
                self._spin_pause = 1 << self._spin_misses
                return

            if not size:
                raise EOFError
            self._reader.feed(chunk, 0, size)  # type: ignore[arg-type]  # any buffer will do
            self._spin_misses = 0
            return

    def _set_timeout(self, timeout_s: float) -> None:
        sock = self._socket()
        if not self._kernel_timeouts:
            sock.settimeout(timeout_s if timeout_s > 0 else 0.0)
        elif timeout_s > 0:
            packed = pack_timeout(max(timeout_s, _SHORTEST_S))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, packed)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, packed)
        else:
            # A non-blocking read uses MSG_DONTWAIT and leaves the socket's timeout unchanged.
            return
        self._wait_s = timeout_s

    def _socket(self) -> socket.socket:
        if self._sock is None:
            raise connection_error(f"the connection to {self.where or 'Redis'} is closed", maybe_done=False)
        return self._sock

    def _fail(self, exc: BaseException, timeout_s: float, *, sent: bool) -> None:
        """Disconnect, and raise the store exception for a socket failure.

        It returns if `exc` needs no translation, as with an interrupt, and the caller then re-raises its exception.
        `sent` says whether a part of the request may have reached the server.
        """
        self.close()
        if isinstance(exc, StoreUnavailable):
            return
        if isinstance(exc, StoreRejected):
            raise exc
        # With TLS 1.3, the server refuses the client's certificate only after the handshake.
        if isinstance(exc, ssl.SSLError) and (error := tls_error(exc, self.where)):
            raise error from exc

        if isinstance(exc, (BlockingIOError, TimeoutError, ssl.SSLWantReadError)):
            text = f"{self.where} did not answer within {timeout_s:.3g} s"
        elif isinstance(exc, _ENDED):
            text = f"{self.where} closed the connection"
        elif isinstance(exc, OSError):
            text = f"the connection to {self.where} failed: {exc}"
        elif isinstance(exc, resp.HiredisError):
            invalid = InvalidReply(f"{self.where} sent an invalid RESP reply: {exc}")
            invalid.maybe_done = sent
            raise invalid from exc
        else:
            return
        raise connection_error(text, maybe_done=sent) from exc

    def _fresh_reader(self) -> resp.Reader:
        return resp.Reader(replyError=self._error, notEnoughData=NOTHING)

    def _error(self, text: str) -> ServerError:
        self.errors_seen += 1
        return ServerError(text)


def _as_protocol_error(reply: Any) -> ServerError | None:
    """Return the reply if it is a protocol error (such as an oversized value), after which the server disconnects."""
    return reply if type(reply) is ServerError and "Protocol error" in reply.text else None


def _create_socket(target: tuple[str, int] | str, timeout_s: float) -> socket.socket:
    if isinstance(target, str):
        return connect_unix(target, timeout_s)
    sock = socket.create_connection(target, timeout_s)
    tune_tcp(sock)
    return sock


Target = tuple[str, int] | str


class HelloReply:
    """The server properties from a HELLO reply."""

    __slots__ = ("client_id", "mode", "role", "version")

    def __init__(self, reply: Any) -> None:
        pairs = dict(zip(reply[::2], reply[1::2], strict=False)) if isinstance(reply, list) else {}
        self.version = _text(pairs.get(b"version"))
        self.mode = _text(pairs.get(b"mode"))
        self.role = _text(pairs.get(b"role"))
        self.client_id = int(pairs.get(b"id") or 0)


def hello_command(user: str, password: str, name: str) -> list[Argument]:
    """Return the HELLO command that authenticates, names the connection and fetches the server properties."""
    hello: list[Argument] = ["HELLO", "2"]
    if password or user:
        hello += ["AUTH", user or "default", password]
    if name:
        # Connection names must not contain spaces.
        hello += ["SETNAME", "".join(sign if "!" <= sign <= "~" else "-" for sign in name)]
    return hello


def _text(value: Any) -> str:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value or "")
