"""The ZeroMQ transport: ``zeromq://[:PASSWORD@]host:5555[/NAME]``, on pyzmq.

With a password, connections are authenticated and encrypted by CURVE, with two key pairs that are derived from it.
"""

from __future__ import annotations

import hmac
import socket
import time
import uuid
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import zmq  # pyright: ignore[reportMissingImports]
from zmq.utils import z85  # pyright: ignore[reportMissingImports]
from zmq.utils.monitor import recv_monitor_message  # pyright: ignore[reportMissingImports]

from celeriac._core.system.sockets import Wakeup
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.extra.remote.calls import Address
from celeriac.adapters.extra.remote.client import RemoteBackend, RemoteBroker, RemoteStore

_PORT = 5555
_THREADS_MAX = 2000
"""An idle worker occupies two threads of the server."""
_CONFIRM_AFTER_S = 0.1
_REFUSALS = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
_EVENTS = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED | _REFUSALS


def _secret_keys(address: Address) -> tuple[bytes, bytes]:
    """Return the secret keys of the server and of all clients."""
    return z85.encode(address.key[:32]), z85.encode(address.key[32:])


def _new_socket(context: Any, kind: int, address: Address) -> Any:
    made = context.socket(kind)
    made.linger = 0
    made.ipv6 = ":" in address.host
    made.tcp_keepalive = 1
    return made


class ZeromqConnection:
    """A REQ socket. Its monitor reports the failures that ZeroMQ would otherwise hide by reconnecting."""

    def __init__(self, address: Address, timeout_s: float) -> None:
        try:
            self._connect(address, timeout_s)
        except StoreMisconfigured:
            # A server that dies during the handshake looks like one that refuses the password. Only a wrong password is
            # refused a second time.
            time.sleep(_CONFIRM_AFTER_S)
            self._connect(address, timeout_s)

    def _connect(self, address: Address, timeout_s: float) -> None:
        self._socket = _new_socket(zmq.Context.instance(), zmq.REQ, address)
        self._monitor = self._socket.get_monitor_socket(_EVENTS, f"inproc://monitor-{uuid.uuid4().hex}")
        try:
            if address.key:
                server, client = _secret_keys(address)
                self._socket.curve_serverkey = zmq.curve_public(server)
                self._socket.curve_publickey = zmq.curve_public(client)
                self._socket.curve_secretkey = client

            self._socket.connect(f"tcp://{address.location}")
            event = recv_monitor_message(self._monitor)["event"] if self._monitor.poll(timeout_s * 1000) else 0
            if event & (_REFUSALS | zmq.EVENT_DISCONNECTED):
                raise StoreMisconfigured(f"{address.location} refused the connection; check the password in the URL")
            if event != zmq.EVENT_HANDSHAKE_SUCCEEDED:
                raise ConnectionError("no server answers; start it with `celeriac serve`")
        except BaseException:
            self.close()
            raise

    def is_usable(self) -> bool:
        """Return False if the connection was lost at any time."""
        return not self._monitor.poll(0)

    def call(self, request: bytes, timeout_s: float) -> bytes:
        """Send a request and return the reply."""
        self._socket.send(request, zmq.DONTWAIT)
        readable = zmq.select([self._socket, self._monitor], [], [], timeout_s)[0]
        if self._socket not in readable:
            raise ConnectionError("the server closed the connection" if readable else "the server did not answer")
        return bytes(self._socket.recv())

    def close(self) -> None:
        """Disconnect."""
        self._socket.disable_monitor()
        self._monitor.close(0)
        self._socket.close()


class _OnlyKey:
    """The credentials provider that admits one public key."""

    def __init__(self, key: bytes) -> None:
        self._key = key

    def callback(self, _domain: str, key: bytes) -> bool:
        return hmac.compare_digest(key, self._key)


class ZeromqListener:
    """A ROUTER socket. Only the thread in `run` uses it."""

    default_port = _PORT

    def __init__(self, address: Address, handle: Callable[[bytes], bytes]) -> None:
        self._handle = handle
        self._replies: deque[list[bytes]] = deque()
        self._wakeup = Wakeup()

        context = zmq.Context()
        self._socket = _new_socket(context, zmq.ROUTER, address)
        self._authenticator: Any = None
        if address.key:
            from zmq.auth.thread import ThreadAuthenticator  # pyright: ignore[reportMissingImports]

            server, client = _secret_keys(address)
            self._authenticator = ThreadAuthenticator(context)
            self._authenticator.start()
            self._authenticator.configure_curve_callback("*", _OnlyKey(zmq.curve_public(client)))
            self._socket.curve_server = True
            self._socket.curve_secretkey = server

        try:
            host = address.host if ":" in address.host else socket.gethostbyname(address.host)
            self._socket.bind(f"tcp://{address._replace(host=host).location}")
        except (zmq.ZMQError, OSError) as exc:
            self._close()
            raise OSError(str(exc)) from exc

    def run(self, keep_running: Callable[[], bool]) -> None:
        """Serve requests until `keep_running` returns False."""
        with ThreadPoolExecutor(_THREADS_MAX) as threads:
            while keep_running():
                if self._socket in zmq.select([self._socket, self._wakeup.fileno()], [], [], 0.5)[0]:
                    threads.submit(self._answer, self._socket.recv_multipart())
                self._send_replies()
        self._send_replies()
        self._close()

    def _answer(self, frames: list[bytes]) -> None:
        """Handle a request on a thread of the pool. The frames before the last are the address for the reply."""
        self._replies.append([*frames[:-1], self._handle(frames[-1])])
        self._wakeup.notify()

    def _send_replies(self) -> None:
        self._wakeup.drain()
        while self._replies:
            self._socket.send_multipart(self._replies.popleft())

    def _close(self) -> None:
        self._socket.close(1000)
        self._wakeup.close()
        if self._authenticator is not None:
            self._authenticator.stop()


class _Zeromq(RemoteStore):
    name = "zeromq"
    default_port = _PORT
    connection_class = ZeromqConnection


class ZeromqBroker(_Zeromq, RemoteBroker):
    """The queues of ``celeriac serve zeromq://``."""


class ZeromqBackend(_Zeromq, RemoteBackend):
    """The results of ``celeriac serve zeromq://``."""
