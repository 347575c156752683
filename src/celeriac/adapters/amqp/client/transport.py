"""A non-blocking socket to one AMQP server, with explicit timeouts and translated connection errors.

One thread may read while another writes. Over TLS they take a common lock, because both directions share state.
"""

from __future__ import annotations

import socket
import ssl
import threading
import time
from contextlib import nullcontext, suppress

from celeriac._core.system.sockets import shut_down, tune_tcp, wait_readable, wait_writable
from celeriac.adapters.amqp.client.errors import connection_error
from celeriac.adapters.base.tls import TlsOptions, handshake_error

CHUNK_BYTES = 1 << 18
_SHORT_READ_BYTES = 4096
"""After a longer read, more data has probably arrived by the time it is parsed."""
_WANTS = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class AmqpSocket:
    """A TCP or TLS socket that is connected from construction until `close`."""

    def __init__(self, target: tuple[str, int], timeout_s: float, tls: TlsOptions | None) -> None:
        """Connect to `target`, a (host, port) pair. Raises StoreUnavailable, StoreMisconfigured."""
        host, port = target
        self.peer = f"RabbitMQ at {host}:{port}"
        self._sock: socket.socket | None = None
        self.wrote_bytes = 0
        """How many bytes of the last write were sent."""
        self.was_emptied = False
        """Whether the last read has probably left no data behind. With TLS, a read returns only one record."""
        self._is_plain = tls is None

        context = tls and tls.context()
        try:
            sock = socket.create_connection(target, timeout_s)
        except (OSError, UnicodeError) as exc:
            raise connection_error(
                f"{self.peer} cannot be reached: {str(exc) or type(exc).__name__}", maybe_done=False
            ) from exc

        tune_tcp(sock)
        try:
            if tls and context:
                sock = context.wrap_socket(sock, server_hostname=tls.server_hostname or target[0])
            sock.setblocking(False)
        except BaseException as exc:
            sock.close()
            if isinstance(exc, OSError):
                raise handshake_error(exc, self.peer) from exc
            raise

        self._sock = sock
        self.fd = sock.fileno()
        self._tls_lock = threading.Lock() if tls is not None else nullcontext()
        self._chunk = bytearray(CHUNK_BYTES)
        self._view = memoryview(self._chunk)

    def __del__(self) -> None:
        # Close explicitly, so that an unclosed socket is not left to the garbage collector.
        self.close()

    def read(self, wait_s: float = 0.0) -> bytes | None:
        """Return the available bytes, or None if none arrive within `wait_s`. Raises OSError, or EOFError at end of
        stream.
        """
        if wait_s > 0 and not wait_readable([self.fd], wait_s):
            return None
        try:
            with self._tls_lock:
                size = self._alive().recv_into(self._chunk)
        except _WANTS:
            return None
        if not size:
            raise EOFError
        self.was_emptied = self._is_plain and size < _SHORT_READ_BYTES
        return self._view[:size].tobytes()

    def write(self, data: bytes, timeout_s: float) -> None:
        """Write all of `data`. Raises OSError, or TimeoutError after `timeout_s` seconds without progress.

        After an error, part of the data may have been sent and the connection is unusable.
        """
        self.wrote_bytes = 0
        deadline = 0.0  # 0 while the write makes progress; set when it first has to wait
        view = memoryview(data)
        while self.wrote_bytes < len(data):
            try:
                with self._tls_lock:
                    self.wrote_bytes += self._alive().send(view[self.wrote_bytes :])
                # The timeout counts from the last progress.
                deadline = 0.0
                continue
            except _WANTS as exc:
                # With TLS, a write may have to wait for input.
                for_writing = not isinstance(exc, ssl.SSLWantReadError)

            now = time.monotonic()
            deadline = deadline or now + timeout_s
            if now >= deadline:
                raise TimeoutError

            if for_writing:
                wait_writable(self.fd, deadline - now)
            else:
                wait_readable([self.fd], deadline - now)

    def shut(self) -> None:
        """Shut down the connection but keep the descriptor, so that blocked readers and writers wake up."""
        sock = self._sock
        if sock is not None:
            with suppress(OSError):
                shut_down(sock.fileno())  # the TLS socket's own method would talk to the peer

    def close(self) -> None:
        """Close the descriptor. Idempotent. Sends nothing to the server, so it is safe in a forked child."""
        sock = self._sock
        self._sock = None
        if sock is not None:
            with suppress(OSError):
                sock.close()

    def _alive(self) -> socket.socket:
        if self._sock is None:
            raise EOFError
        return self._sock
