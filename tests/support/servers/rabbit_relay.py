"""A proxy to RabbitMQ that drops frames to simulate a cluster node during a partition or an election."""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from celeriac.adapters.amqp.codec.methods import connection_close

_METHOD = 1
PUBLISH = struct.pack(">HH", 60, 40)
DELIVER = struct.pack(">HH", 60, 60)
CANCEL = struct.pack(">HH", 60, 30)
ACK = struct.pack(">HH", 60, 80)
_CONSUME = struct.pack(">HH", 60, 20)
_TUNE = struct.pack(">HH", 10, 30)
_OPEN_CHANNEL = struct.pack(">HH", 20, 10)
_DECLARE = struct.pack(">HH", 50, 10)
_DECLARE_OK = struct.pack(">HH", 50, 11)
_NEED_A_MAJORITY = (ACK, DELIVER)
_PROBE_KEY = b"celeriac.nowhere"
_HEAD = struct.Struct(">BHI")
_SHUTDOWN = connection_close(320, "CONNECTION_FORCED - shutdown")


class NodeRelay:
    """Listens on `port` until `close`."""

    def __init__(self, server_port: int) -> None:
        self.is_in_minority = False
        """No confirms and no deliveries arrive."""
        self.is_electing = False
        """A channel that publishes, consumes or declares a queue now stops for good."""
        self.endless_queue: bytes | None = None
        """A channel that declares a queue with this in its name stops for good."""
        self.declaration_s = 0.0
        """How much longer the declaration of each queue takes."""
        self.counts: Counter[bytes] = Counter()
        """How often each method was sent, in either direction, by its class and method ids. Probes for alarms are left out."""
        self.channels_max = 0
        """The ``channel_max`` that new connections are offered, or 0 for the server's own."""
        self.most_consumers = 0
        """The most consumers that a channel has had at once."""
        self.accepted = 0
        self._server_port = server_port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._clients: list[socket.socket] = []
        self._servers: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        """End all connections."""
        _close([self._listener, *self._clients, *self._servers])

    def disconnect_clients(self) -> None:
        """End the connections of the clients."""
        _close(self._clients)

    def shut_down(self) -> None:
        """Announce a shutdown to the clients, and reset their connections without waiting for a reply."""
        self.stop_listening()
        for client in self._clients:
            with suppress(OSError):
                client.sendall(_SHUTDOWN)
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.disconnect_clients()

    def stop_listening(self) -> None:
        """Refuse new connections."""
        _close([self._listener])

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                server = socket.create_connection(("127.0.0.1", self._server_port))
                self._clients.append(client)
                self._servers.append(server)
                self.accepted += 1
                threading.Thread(target=self._requests, args=(client, server), daemon=True).start()
                threading.Thread(target=self._replies, args=(server, client), daemon=True).start()

    def _requests(self, client: socket.socket, server: socket.socket) -> None:
        stopped: set[int] = set()
        consumers: Counter[int] = Counter()

        def count_consumers(channel: int, method: bytes) -> None:
            if method.startswith(_OPEN_CHANNEL):
                consumers[channel] = 0
            consumers[channel] += method.startswith(_CONSUME) - method.startswith(CANCEL)
            self.most_consumers = max(self.most_consumers, consumers[channel])

        def passes(channel: int, method: bytes) -> bool:
            count_consumers(channel, method)
            if _PROBE_KEY not in method:
                self.counts[method[:4]] += 1
            if self.is_electing and method.startswith((PUBLISH, _CONSUME, _DECLARE)):
                stopped.add(channel)
            if self.endless_queue and method.startswith(_DECLARE) and self.endless_queue in method:
                stopped.add(channel)
            return channel not in stopped

        _forward(client, server, passes, preamble_bytes=8)
        _shut_down(server)

    def _replies(self, server: socket.socket, client: socket.socket) -> None:
        def passes(_channel: int, method: bytes) -> bool:
            self.counts[method[:4]] += 1
            if method.startswith(_DECLARE_OK):
                time.sleep(self.declaration_s)
            return not (self.is_in_minority and method.startswith(_NEED_A_MAJORITY))

        def offer_channels(method: bytes) -> bytes:
            if self.channels_max and method.startswith(_TUNE):
                return _TUNE + struct.pack(">H", self.channels_max) + method[6:]
            return method

        _forward(server, client, passes, rewrite=offer_channels)
        _shut_down(client)


def _shut_down(sock: socket.socket) -> None:
    with suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


def _close(sockets: list[socket.socket]) -> None:
    for sock in list(sockets):
        _shut_down(sock)
        sock.close()


def _forward(
    source: socket.socket,
    sink: socket.socket,
    passes: Callable[[int, bytes], bool],
    preamble_bytes: int = 0,
    rewrite: Callable[[bytes], bytes] = bytes,
) -> None:
    """Copy frames. Content frames are dropped if their method frame was. `rewrite` must keep a method's length."""
    withheld: dict[int, bool] = {}
    with suppress(OSError, ValueError), source.makefile("rb") as frames:
        sink.sendall(frames.read(preamble_bytes))
        while len(head := frames.read(_HEAD.size)) == _HEAD.size:
            kind, channel, size = _HEAD.unpack(head)
            rest = frames.read(size + 1)
            if kind == _METHOD:
                withheld[channel] = not passes(channel, rest)
                rest = rewrite(rest)
            if not withheld.get(channel):
                sink.sendall(head + rest)
