"""A TCP proxy that injects network faults: resets, stalls, black holes, delays and refused connections.

```python
with FaultyProxy(("127.0.0.1", 6379)) as proxy:
    app.conf.broker_url = f"redis://{proxy.host}:{proxy.port}/0"
    proxy.stall()
    ...
    proxy.heal()
```
"""

from __future__ import annotations

import selectors
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Literal

from celeriac._core.system.sockets import connect_unix

Direction = Literal["both", "to_server", "to_client"]

_CHUNK_BYTES = 1 << 16
_HELD_BYTES_MAX = 1 << 20
"""Buffer limit per direction of a connection. When it is reached, the proxy stops reading from the sender."""
_CONNECT_S = 5.0
_COMMAND_S = 10.0
"""Timeout for commands to the proxy thread. It blocks only on its sockets, so commands normally run at once."""
_IDLE_S = 1.0
_HARD = struct.pack("ii", 1, 0)  # SO_LINGER with a zero timeout: close() sends a reset


class ProxiedConnection:
    """One connection through a `FaultyProxy`."""

    def __init__(self, proxy: FaultyProxy, client: socket.socket, server: socket.socket) -> None:
        self._proxy = proxy
        self.to_server = _Flow(client, server)
        self.to_client = _Flow(server, client)
        self.is_open = True

    def reset(self) -> None:
        """Close the connection, sending a TCP reset to both ends."""
        self._proxy.do(lambda: self._proxy.end(self, hard=True))

    def stall(self, direction: Direction = "both") -> None:
        """Stop forwarding data until `heal`. No data is lost."""
        self._proxy.do(lambda: self.set_stalled(direction, stalled=True))

    def heal(self) -> None:
        """Forward the stalled data and resume normal forwarding."""
        self._proxy.do(lambda: self.set_stalled("both", stalled=False))

    def flows(self, direction: Direction = "both") -> list[_Flow]:
        """Return the flows in `direction`. Call only on the proxy thread."""
        return [
            flow
            for name, flow in (("to_server", self.to_server), ("to_client", self.to_client))
            if direction in ("both", name)
        ]

    def set_stalled(self, direction: Direction, *, stalled: bool) -> None:
        """Stall or resume the flows in `direction`. Call only on the proxy thread."""
        for flow in self.flows(direction):
            flow.is_stalled = stalled


class _Flow:
    """One direction of a connection, with its buffered data."""

    def __init__(self, source: socket.socket, sink: socket.socket) -> None:
        self.source = source
        self.sink = sink
        self.is_stalled = False
        self.passed = 0
        """How many bytes were read so far."""
        self.held: deque[tuple[float, bytes]] = deque()
        self.held_bytes = 0
        self.has_ended = False

    @property
    def wants_more(self) -> bool:
        return not self.is_stalled and not self.has_ended and self.held_bytes < _HELD_BYTES_MAX


class _Cut:
    """A pending reset, triggered after a number of bytes."""

    def __init__(self, direction: Direction, left_bytes: int) -> None:
        self.direction: Direction = direction
        self.left_bytes = left_bytes


class FaultyProxy:
    """A TCP proxy that injects faults on demand.

    `start` listens on `host` and `port`. A free port is chosen on the first start and reused afterwards. The fault
    methods may be called from any thread and have taken effect when they return.

    Args:
        target: The server, as (host, port) or as the path of a Unix socket.
        host: The address to listen on.
    """

    def __init__(self, target: tuple[str, int] | str, host: str = "127.0.0.1") -> None:
        self.target = target
        self.host = host
        self.port = 0
        self.accepted = 0
        """The number of connections accepted so far."""
        self._pairs: list[ProxiedConnection] = []
        self._delay_s = 0.0
        self._stalled: Direction | None = None
        self._is_lossy = False
        self._cuts: list[_Cut] = []
        self._listener: socket.socket | None = None
        self._todo: deque[Callable[[], None]] = deque()
        self._thread: threading.Thread | None = None
        self._is_ending = False

    # ---------------------------------------------------------------- lifecycle

    def start(self) -> FaultyProxy:
        """Start listening and return self. Idempotent."""
        if self._thread is None:
            self._wake_in, self._wake_out = socket.socketpair()
            self._wake_out.setblocking(False)
            self._selector = selectors.DefaultSelector()
            self._selector.register(self._wake_out, selectors.EVENT_READ)
            self._is_ending = False
            self._listen()
            self._thread = threading.Thread(target=self._run, name="faulty-proxy", daemon=True)
            self._thread.start()
        return self

    def stop(self) -> None:
        """Close all connections and stop listening. Idempotent."""
        thread = self._thread
        self._thread = None
        if thread is None:
            return
        self._is_ending = True
        self._wake()
        thread.join(_COMMAND_S)
        self._selector.close()
        self._wake_in.close()
        self._wake_out.close()

    def __enter__(self) -> FaultyProxy:  # noqa: PYI034 - Self is newer than Python 3.10
        return self.start()

    def __exit__(self, *exc: object) -> None:
        self.stop()

    # ---------------------------------------------------------------- faults

    @property
    def pairs(self) -> list[ProxiedConnection]:
        """The open connections, oldest first."""
        return list(self._pairs)

    def reset(self) -> None:
        """Reset all connections. New connections are still accepted."""
        self.do(self._reset)

    def stall(self, direction: Direction = "both") -> None:
        """Stop forwarding on all current and new connections. The data is forwarded after `heal`; none is lost."""
        self.do(lambda: self._stall(direction))

    def black_hole(self) -> None:
        """Like `stall`, but the data is lost: `heal` resets all connections, as a peer that dropped them would."""

        def swallow() -> None:
            self._is_lossy = True
            self._stall("both")

        self.do(swallow)

    def refuse(self) -> None:
        """Reset all connections and stop listening until `heal`."""

        def shut() -> None:
            self._reset()
            self._unlisten()

        self.do(shut)

    def delay(self, seconds: float) -> None:
        """Delay all further data by `seconds`, in both directions. Pass 0 to remove the delay."""
        self.do(lambda: setattr(self, "_delay_s", seconds))

    def cut_after(self, amount_bytes: int, direction: Direction = "to_client") -> None:
        """Reset a connection after exactly `amount_bytes` more bytes have passed in `direction`.

        With 0 bytes to the client, a request reaches the server but its reply is lost.
        """
        self.do(lambda: self._cuts.append(_Cut(direction, amount_bytes)))

    def heal(self) -> None:
        """Remove all faults: listen again, forward stalled data and reset black-holed connections."""
        self.do(self._heal)

    # ---------------------------------------------------------------- event loop

    def do(self, what: Callable[[], None]) -> None:
        """Call `what` on the proxy thread and wait until it returns."""
        if self._thread is None:
            raise RuntimeError("the proxy is not running; call start()")
        done = threading.Event()

        def call() -> None:
            try:
                what()
            finally:
                done.set()

        self._todo.append(call)
        self._wake()
        if not done.wait(_COMMAND_S):
            raise RuntimeError("the proxy thread is not responding")

    def end(self, pair: ProxiedConnection, *, hard: bool) -> None:
        """Close both ends of a connection, with a reset if `hard`. Call only on the proxy thread."""
        if not pair.is_open:
            return
        pair.is_open = False
        self._pairs.remove(pair)
        for end in (pair.to_server.source, pair.to_client.source):
            with suppress(KeyError, ValueError):
                self._selector.unregister(end)
            with suppress(OSError):
                if hard:
                    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _HARD)
            end.close()

    def _run(self) -> None:
        try:
            while not self._is_ending:
                for key, mask in self._selector.select(self._pause_s()):
                    self._serve(key, mask)
                while self._todo:
                    self._todo.popleft()()
                for pair in self.pairs:
                    self._move(pair)
        finally:
            self._reset()
            self._unlisten()
            while self._todo:
                self._todo.popleft()()

    def _pause_s(self) -> float:
        """Return the seconds until the next delayed data is due."""
        due = [flow.held[0][0] for pair in self._pairs for flow in pair.flows() if flow.held and not flow.is_stalled]
        return min(_IDLE_S, max(0.0, min(due) - time.monotonic())) if due else _IDLE_S

    def _serve(self, key: selectors.SelectorKey, mask: int) -> None:
        if key.fileobj is self._wake_out:
            with suppress(BlockingIOError):
                self._wake_out.recv(4096)
        elif key.fileobj is self._listener:
            self._accept()
        elif mask & selectors.EVENT_READ:
            pair: ProxiedConnection = key.data
            for flow in pair.flows():
                if flow.source is key.fileobj and flow.wants_more and pair.is_open:
                    self._read(pair, flow)

    def _accept(self) -> None:
        assert self._listener is not None
        try:
            client, _ = self._listener.accept()
        except OSError:
            return
        self.accepted += 1
        try:
            server = _connect(self.target)
        except OSError:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _HARD)
            client.close()
            return
        for end in (client, server):
            end.setblocking(False)
            with suppress(OSError):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        pair = ProxiedConnection(self, client, server)
        if self._stalled is not None:
            pair.set_stalled(self._stalled, stalled=True)
        self._pairs.append(pair)
        self._selector.register(client, selectors.EVENT_READ, pair)
        self._selector.register(server, selectors.EVENT_READ, pair)

    def _read(self, pair: ProxiedConnection, flow: _Flow) -> None:
        try:
            data = flow.source.recv(_CHUNK_BYTES)
        except BlockingIOError:
            return
        except OSError:
            self.end(pair, hard=True)
            return
        if not data:
            flow.has_ended = True
            return
        for cut in self._cuts:
            if flow not in pair.flows(cut.direction):
                continue
            if cut.left_bytes <= len(data):
                self._cuts.remove(cut)
                with suppress(OSError):
                    flow.sink.send(data[: cut.left_bytes])
                self.end(pair, hard=True)
                return
            cut.left_bytes -= len(data)
        flow.passed += len(data)
        flow.held.append((time.monotonic() + self._delay_s, data))
        flow.held_bytes += len(data)

    def _move(self, pair: ProxiedConnection) -> None:
        """Write due data, close a finished connection and update the selector."""
        now = time.monotonic()
        for flow in pair.flows():
            while flow.held and not flow.is_stalled and flow.held[0][0] <= now:
                due, data = flow.held.popleft()
                try:
                    sent = flow.sink.send(data)
                except BlockingIOError:
                    sent = 0
                except OSError:
                    self.end(pair, hard=True)
                    return
                flow.held_bytes -= sent
                if sent < len(data):
                    flow.held.appendleft((due, data[sent:]))
                    break
            if flow.has_ended and not flow.held and not flow.is_stalled:
                self.end(pair, hard=False)
                return
        for flow, back in ((pair.to_server, pair.to_client), (pair.to_client, pair.to_server)):
            # A socket is read for its own flow and written for the opposite flow.
            blocked = bool(back.held) and not back.is_stalled and back.held[0][0] <= now
            self._watch(flow.source, pair, flow.wants_more, blocked)

    def _watch(self, end: socket.socket, pair: ProxiedConnection, reads: bool, writes: bool) -> None:
        mask = selectors.EVENT_READ * reads | selectors.EVENT_WRITE * writes
        known = self._selector.get_map().get(end.fileno())
        if known is None and mask:
            self._selector.register(end, mask, pair)
        elif known is not None and not mask:
            self._selector.unregister(end)
        elif known is not None and known.events != mask:
            self._selector.modify(end, mask, pair)

    # ---------------------------------------------------------------- commands run on the proxy thread

    def _reset(self) -> None:
        for pair in self.pairs:
            self.end(pair, hard=True)

    def _stall(self, direction: Direction) -> None:
        self._stalled = direction
        for pair in self.pairs:
            pair.set_stalled(direction, stalled=True)

    def _heal(self) -> None:
        self._delay_s = 0.0
        self._cuts.clear()
        if self._listener is None:
            self._listen()
        if self._is_lossy:
            self._is_lossy = False
            self._reset()
        self._stalled = None
        for pair in self.pairs:
            pair.set_stalled("both", stalled=False)

    def _listen(self) -> None:
        self._listener = socket.create_server((self.host, self.port), backlog=256)
        self._listener.setblocking(False)
        self.port = int(self._listener.getsockname()[1])
        self._selector.register(self._listener, selectors.EVENT_READ)

    def _unlisten(self) -> None:
        listener = self._listener
        self._listener = None
        if listener is not None:
            self._selector.unregister(listener)
            listener.close()

    def _wake(self) -> None:
        with suppress(OSError):
            self._wake_in.send(b"!")


def _connect(target: tuple[str, int] | str) -> socket.socket:
    if isinstance(target, tuple):
        return socket.create_connection(target, _CONNECT_S)
    return connect_unix(target, _CONNECT_S)
