"""A proxy that holds back RabbitMQ's data while the worker runs, so that the server's speed cannot change a batch."""

from __future__ import annotations

import socket
import threading
import time
from contextlib import suppress

_QUIET_S = 0.15
"""A server that is silent for this long has nothing more to send."""
_CHUNK_BYTES = 1 << 20


class HoldingProxy:
    """A proxy for a local port. It passes everything on until `flush_and_hold` is called."""

    def __init__(self, server_port: int) -> None:
        self._server_port = server_port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._released = threading.Event()
        self._released.set()
        self._chunk_count = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self.release()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def release(self) -> None:
        """Pass on the server's data from now on."""
        self._released.set()

    def flush_and_hold(self) -> None:
        """Pass on the server's data until it is silent, and hold back what it sends later."""
        self.release()
        previous_count = None
        while previous_count != self._chunk_count:
            previous_count = self._chunk_count
            time.sleep(_QUIET_S)
        self._released.clear()

    def _accept(self) -> None:
        with suppress(OSError):  # the proxy was closed
            while True:
                worker, _ = self._listener.accept()
                server = socket.create_connection(("127.0.0.1", self._server_port))
                threading.Thread(target=self._copy, args=(worker, server), daemon=True).start()
                threading.Thread(target=self._copy, args=(server, worker, self._released), daemon=True).start()

    def _copy(self, source: socket.socket, target: socket.socket, released: threading.Event | None = None) -> None:
        with suppress(OSError):  # the worker was killed
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(_CHUNK_BYTES):
                if released is not None:
                    released.wait()
                target.sendall(data)
                self._chunk_count += 1
        with suppress(OSError):  # the other direction has ended first
            target.shutdown(socket.SHUT_RDWR)
