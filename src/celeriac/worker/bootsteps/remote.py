"""Access to the node for user code in a main process that runs tasks, such as a receiver of `worker_ready`.

Each access has a socket of its own, which carries one pickled request and one pickled reply. Both ends are processes
of the same worker.
"""

from __future__ import annotations

import pickle
import socket
from collections.abc import Callable
from functools import reduce
from typing import Any

from celeriac.worker.autoscale import Autoscaler, PoolScaling, PoolSize

_TIMEOUT_S = 10.0
_STAYS_IN_NODE = (PoolScaling, PoolSize, Autoscaler)

_Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class NodeObject:
    """An object in the node. Reading an attribute or calling it asks the node.

    Raises:
        TimeoutError: The node's thread for user code is busy.
    """

    def __init__(self, connect: Callable[[int], object], path: tuple[str, ...] = ()) -> None:
        self._connect = connect
        self._path = path

    def __getattr__(self, name: str) -> Any:
        return self._ask((*self._path, name), None)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the object in the node, and return a copy of the result."""
        return self._ask(self._path, (args, kwargs))

    def _ask(self, path: tuple[str, ...], arguments: _Arguments | None) -> Any:
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                self._connect(theirs.fileno())
            _write(ours, (path, arguments))
            try:
                kind, value = _read(ours)
            except (EOFError, ConnectionError):
                raise RuntimeError("the worker's node has stopped") from None
        if kind == "raised":
            raise value
        return NodeObject(self._connect, path) if kind == "remote" else value


class RemoteNode(NodeObject):
    """A `NodeAccess` for the main process.

    Args:
        connect: Passes a descriptor to `answer_call` in the node.
        end_worker: Starts a warm shutdown. It does not wait, so a signal handler may call it.
    """

    def __init__(self, connect: Callable[[int], object], end_worker: Callable[[], object]) -> None:
        super().__init__(connect)
        self.end_worker = end_worker


def answer_call(node: object, fd: int) -> None:
    """Answer the request of a `NodeObject` on the socket `fd`, and close it."""
    with socket.socket(fileno=fd) as sock:
        path, arguments = _read(sock)
        try:
            value: Any = reduce(getattr, path, node)
            if arguments is not None:
                args, kwargs = arguments
                value = value(*args, **kwargs)
            reply = ("remote", None) if callable(value) or isinstance(value, _STAYS_IN_NODE) else ("value", value)
        except Exception as exc:  # noqa: BLE001 - raised again in the caller
            reply = ("raised", exc)
        _write(sock, reply)


def _write(sock: socket.socket, value: object) -> None:
    sock.settimeout(_TIMEOUT_S)
    sock.sendall(pickle.dumps(value))


def _read(sock: socket.socket) -> Any:
    sock.settimeout(_TIMEOUT_S)
    with sock.makefile("rb") as file:
        return pickle.load(file)
