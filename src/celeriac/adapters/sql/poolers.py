"""Opening connections to PostgreSQL without filling a pooler that makes its clients wait.

A paused or busy PgBouncer accepts a login at once, and holds back the client's first statement. Meanwhile it does not
read that client's socket. A client that gives up and closes therefore counts against ``max_client_conn`` until its turn
comes, and a cancel request does not remove it either. If each call that times out were followed by a new connection,
the application itself could soon not connect.

So a new connection is used only after the server has answered a *greeting*, a trivial first statement, and a process
has one greeting under way to each server. It runs on the thread that connects, and goes on when its caller has timed
out. Other callers wait for the same answer within their own timeouts, and send nothing. Only the connections that were
in use when the wait began can then be left behind.

The address may lead to another pooler by now, while the old one never answers. A further greeting is therefore sent
after `FIRST_REPEAT_S`, and then after ten times as long each time, which makes five in a day.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from typing import Any

from celeriac._core.system.fork import WORKER_FORK_HOOKS, after_fork
from celeriac._core.system.sockets import identity, shut_down
from celeriac.adapters.sql.deadlines import socket_of

FIRST_REPEAT_S = 30.0
_REPEAT_FACTOR = 10
_STOP_S = 1.0
_SERVER_ARGUMENTS = ("service", "host", "hostaddr", "port", "dbname", "database", "user")
"""The arguments of the drivers that tell servers apart. A pooler has a line for each database and user."""

_Server = tuple[str, ...]


class _Greeting:
    """The first statement of a connection, on the thread that runs it."""

    def __init__(self, connection: Any) -> None:
        self.socket = socket_of(connection)
        self.thread = threading.current_thread()
        self.sent_at = time.monotonic()


class _Wait:
    """The time from a greeting to a server until one is answered, or all have failed."""

    def __init__(self) -> None:
        self.greetings: list[_Greeting] = []
        """Those that are under way, the oldest first."""
        self.is_answered = False
        self.has_ended = threading.Event()

    @property
    def repeat_in_s(self) -> float:
        """The seconds until a further greeting may be sent."""
        if not self.greetings:
            return -math.inf
        pause_s: float = FIRST_REPEAT_S * _REPEAT_FACTOR ** (len(self.greetings) - 1)
        return self.greetings[-1].sent_at + pause_s - time.monotonic()


class _Greeter:
    """The greetings of this process. Thread-safe.

    They belong to no pool, because a store that fails to open gives up its pool, and the next call creates another.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all greetings, as a forked child must: their threads are gone."""
        self._lock = threading.Lock()
        self._waits: dict[_Server, _Wait] = {}

    def connect(self, log_in: Callable[[Mapping[str, Any]], Any], until: float, arguments: Mapping[str, Any]) -> Any:
        """Return ``log_in(arguments)``, once the server is known to answer statements.

        The call that sends the greeting waits for as long as the server takes, so it needs a thread of its own.

        Raises:
            TimeoutError: The greeting of another call is still unanswered at the monotonic time `until`.
        """
        server = tuple(str(arguments.get(name)) for name in _SERVER_ARGUMENTS)
        if self._await_answer(server, until):
            return log_in(arguments)

        connection = log_in(arguments)
        try:
            # Several threads may have logged in at once. A pooler does notice the end of a client that has sent nothing.
            is_answered = False
            while not is_answered:
                is_answered = self._greet(server, connection) or self._await_answer(server, until)
        except BaseException:
            connection.close()
            raise
        return connection

    def _await_answer(self, server: _Server, until: float) -> bool:
        """Wait for the greetings of other calls. Return True if one is answered, and False once another may be sent."""
        while True:
            with self._lock:
                wait = self._waits.get(server)
                repeat_in_s = 0.0 if wait is None else wait.repeat_in_s
            if wait is None or repeat_in_s <= 0:
                return False

            left_s = until - time.monotonic()
            if left_s <= 0:
                raise TimeoutError("no answer in time")
            if wait.has_ended.wait(min(left_s, repeat_in_s)):
                return wait.is_answered

    def _greet(self, server: _Server, connection: Any) -> bool:
        """Send a greeting and wait for its answer. Return False at once if it is too early for a further one."""
        greeting = _Greeting(connection)
        with self._lock:
            wait = self._waits.setdefault(server, _Wait())
            if wait.repeat_in_s > 0:
                return False
            wait.greetings.append(greeting)

        try:
            _run_greeting(connection)
            wait.is_answered = True
        finally:
            with self._lock:
                wait.greetings.remove(greeting)
                is_over = wait.is_answered or not wait.greetings
                if is_over and self._waits.get(server) is wait:
                    del self._waits[server]
            if is_over:
                wait.has_ended.set()
        return True

    def stop(self) -> None:
        """End the greetings with their threads. A worker would not fork while one is left from importing the app."""
        with self._lock:
            greetings = [greeting for wait in self._waits.values() for greeting in wait.greetings]

        for greeting in greetings:
            known = greeting.socket
            if known is not None and identity(known.descriptor) == known.identity:
                with suppress(OSError):  # the server has just closed it
                    shut_down(known.descriptor)
            greeting.thread.join(_STOP_S)


def _run_greeting(connection: Any) -> None:
    """Run one statement on a driver's connection, outside a transaction."""
    was_autocommit = connection.autocommit
    connection.autocommit = True
    with closing(connection.cursor()) as cursor:
        cursor.execute("SELECT 1")
    connection.autocommit = was_autocommit


greeter = _Greeter()
after_fork(greeter.reset)
WORKER_FORK_HOOKS.append(greeter.stop)
