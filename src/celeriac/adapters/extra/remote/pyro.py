"""The Pyro transport: ``pyro://[:PASSWORD@]host:9090[/NAME]``, on Pyro5, without a name server.

A client presents a key that is derived from the password when it connects. Encryption is Pyro's own TLS.
"""
# ruff: noqa: N802, SLF001 - Pyro's names are in camel case, and those of a proxy start with an underscore

from __future__ import annotations

import hmac
import socket
from collections.abc import Callable
from typing import Any

import msgspec
from Pyro5 import api, errors, serializers  # pyright: ignore[reportMissingImports]

from celeriac._core.system.sockets import wait_readable
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.extra.remote.calls import Address
from celeriac.adapters.extra.remote.client import RemoteBackend, RemoteBroker, RemoteStore

_PORT = 9090
_NAME = "celeriac"
_REFUSED = "wrong password"


class _PlainData:
    """A Pyro serializer that, unlike the built-in ones, creates no instances of classes."""

    serializer_id = 99

    def dumps(self, data: Any) -> bytes:
        return msgspec.msgpack.encode(data, enc_hook=str)

    def loads(self, data: bytes) -> Any:
        return msgspec.msgpack.decode(data)

    def dumpsCall(self, *call: Any) -> bytes:
        return self.dumps(call)

    loadsCall = loads  # noqa: N815

    def register_type_replacement(self, *_: object) -> None:
        """Do nothing. Every daemon of the process calls this on every serializer."""


_SERIALIZER: Any = _PlainData()
serializers.serializers[_NAME] = serializers.serializers_by_id[_SERIALIZER.serializer_id] = _SERIALIZER


class PyroConnection:
    """A proxy of the server's object."""

    def __init__(self, address: Address, timeout_s: float) -> None:
        self._proxy: Any = api.Proxy(f"PYRO:{_NAME}@{address.location}")
        self._proxy._pyroSerializer = _NAME
        self._proxy._pyroHandshake = address.key
        self._proxy._pyroTimeout = timeout_s
        self._proxy._pyroMaxRetries = 0

        try:
            self._proxy._pyroBind()
        except errors.CommunicationError as exc:
            if _REFUSED in str(exc):
                raise StoreMisconfigured(
                    f"{address.location} refused the connection; check the password in the URL"
                ) from exc
            raise

        # Pyro would shut the socket down when a forked child drops the proxy, which also ends the parent's call.
        self._proxy._pyroConnection.keep_open = True
        self._socket = self._proxy._pyroConnection.sock
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def is_usable(self) -> bool:
        """Return False if the server has closed the connection, which makes it readable."""
        return not wait_readable([self._socket.fileno()], 0.0)

    def call(self, request: bytes, timeout_s: float) -> bytes:
        """Send a request and return the reply."""
        self._proxy._pyroClaimOwnership()
        self._proxy._pyroTimeout = timeout_s
        return bytes(self._proxy.call(request))

    def close(self) -> None:
        """Disconnect."""
        self._socket.close()


class RemoteObject:
    """The only remote object."""

    def __init__(self, handle: Callable[[bytes], bytes]) -> None:
        self._handle = handle

    def call(self, request: bytes) -> bytes:
        """Return the reply to a request."""
        return self._handle(request)


class PyroListener:
    """A Pyro daemon with one thread per connection. It changes Pyro's configuration for the whole process."""

    default_port = _PORT

    def __init__(self, address: Address, handle: Callable[[bytes], bytes]) -> None:
        def check_key(_connection: object, key: object) -> str:
            if not (isinstance(key, bytes) and hmac.compare_digest(key, address.key)):
                raise PermissionError(_REFUSED)
            return "welcome"

        # The peer selects the serializer, even before it is authenticated, and Pyro's own serializers can create
        # instances of classes. Every id is therefore mapped to ours.
        for serializer_id in serializers.serializers_by_id:
            serializers.serializers_by_id[serializer_id] = _SERIALIZER

        config: Any = api.config
        config.SERVERTYPE = "thread"
        config.THREADPOOL_SIZE = 4000
        config.SOCK_NODELAY = True
        config.COMMTIMEOUT = 300.0
        config.POLLTIMEOUT = 0.5

        self._daemon: Any = api.Daemon(address.host, address.port)
        self._daemon.validateHandshake = check_key
        self._daemon.register(api.expose(RemoteObject)(handle), _NAME)

    def run(self, keep_running: Callable[[], bool]) -> None:
        """Serve requests until `keep_running` returns False."""
        with self._daemon:
            self._daemon.requestLoop(keep_running)


class _Pyro(RemoteStore):
    name = "pyro"
    default_port = _PORT
    connection_class = PyroConnection


class PyroBroker(_Pyro, RemoteBroker):
    """The queues of ``celeriac serve pyro://``."""


class PyroBackend(_Pyro, RemoteBackend):
    """The results of ``celeriac serve pyro://``."""
