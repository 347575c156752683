"""A proxy to RabbitMQ that reports a name of its own, as each node of a default cluster does."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable
from contextlib import suppress

from support.servers.rabbit_relay import NodeRelay

_HEAD = struct.Struct(">BHI")
_START = struct.pack(">HH", 10, 10)
_DECLARE_EXCHANGE = struct.pack(">HH", 40, 10)
_NAME_FIELD = b"cluster_nameS"
_PASSIVE_END = b"\x00\x01\x00\x00\x00\x00"
_ACTIVE_END = b"\x06fanout\x02\x00\x00\x00\x00"


class NamedNode(NodeRelay):
    """With `vhosts`, it leads to the second virtual host instead of the first, and so stands for another cluster."""

    def __init__(self, server_port: int, name: str, vhosts: tuple[str, str] | None = None) -> None:
        self.name = name
        self.vhosts = vhosts
        self.checks_passive = False
        """A user without permissions is refused a passive exchange.declare, as from RabbitMQ 4.2.6 on."""
        super().__init__(server_port)

    def _requests(self, client: socket.socket, server: socket.socket) -> None:
        _forward(client, server, self._change_request, preamble_bytes=8)

    def _replies(self, server: socket.socket, client: socket.socket) -> None:
        _forward(server, client, self._change_reply)

    def _change_request(self, payload: bytes) -> bytes:
        if self.checks_passive and payload.startswith(_DECLARE_EXCHANGE):
            return payload.replace(_PASSIVE_END, _ACTIVE_END)
        if self.vhosts:
            asked, actual = (bytes([len(name)]) + name.encode() for name in self.vhosts)
            return payload.replace(asked, actual)
        return payload

    def _change_reply(self, payload: bytes) -> bytes:
        if not payload.startswith(_START):
            return payload
        field = bytes([len("cluster_name")]) + _NAME_FIELD + struct.pack(">I", len(self.name)) + self.name.encode()
        method_and_version, table_bytes = struct.unpack_from(">6sI", payload)
        rest = payload[struct.calcsize(">6sI") :].replace(_NAME_FIELD, _NAME_FIELD.upper())
        return struct.pack(">6sI", method_and_version, table_bytes + len(field)) + field + rest


def _forward(
    source: socket.socket, sink: socket.socket, change: Callable[[bytes], bytes], preamble_bytes: int = 0
) -> None:
    with suppress(OSError, ValueError), source.makefile("rb") as frames:
        sink.sendall(frames.read(preamble_bytes))
        while len(head := frames.read(_HEAD.size)) == _HEAD.size:
            kind, channel, size = _HEAD.unpack(head)
            payload = change(frames.read(size))
            sink.sendall(_HEAD.pack(kind, channel, len(payload)) + payload + frames.read(1))
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
