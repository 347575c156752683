"""Connecting to one of several servers, each of which gets a share of the timeout."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from typing import Any, Generic, Protocol, TypeVar

from celeriac._core.runtime.background import run_within


class _Closable(Protocol):
    def close(self) -> object: ...


S = TypeVar("S", bound=Hashable)
C = TypeVar("C", bound=_Closable)


class NoServerError(Exception):
    """None of the servers has accepted a connection.

    Attributes:
        errors: The error of each server, which is a `TimeoutError` if it has not answered.
    """

    def __init__(self, errors: Mapping[Any, BaseException]) -> None:
        super().__init__("no server accepts a connection")
        self.errors = errors


class ServerOrder(Generic[S]):
    """Remembers which servers have failed, so that the others are tried first. Thread-safe."""

    def __init__(self) -> None:
        self._failed_at: dict[S, float] = {}

    def note_failure(self, server: S) -> None:
        """Try `server` last from now on."""
        self._failed_at[server] = time.monotonic()

    def has_failed(self, server: S) -> bool:
        """Return whether `server` has failed since it last accepted a connection."""
        return server in self._failed_at

    def connect(self, servers: Sequence[S], connect_to: Callable[[S], C], timeout_s: float) -> tuple[S, C]:
        """Return the first server that accepts a connection, and that connection.

        The next server is tried when one has failed or used up its share of `timeout_s`. The earlier attempt goes on
        meanwhile, so a server that is merely slow can still succeed.

        Raises:
            NoServerError: All servers have failed, or `timeout_s` has passed.
        """
        deadline = time.monotonic() + timeout_s
        ordered = sorted(dict.fromkeys(servers), key=lambda server: self._failed_at.get(server, -math.inf))
        attempts: dict[S, Future[C]] = {}
        chosen = None

        try:
            for position, server in enumerate(ordered):
                # With a wait of 0, this only starts the attempt in the background.
                attempts[server] = run_within(0.0, partial(connect_to, server), "connect")
                share_s = (deadline - time.monotonic()) / (len(ordered) - position)
                is_last = position == len(ordered) - 1
                chosen = _first_connected(attempts, share_s, None if is_last else attempts[server])
                if chosen is not None:
                    self._failed_at.pop(chosen, None)
                    return chosen, attempts[chosen].result()
                self.note_failure(server)
            raise NoServerError({server: _error_of(attempt) for server, attempt in attempts.items()})
        finally:
            for server, attempt in attempts.items():
                if server != chosen:
                    attempt.add_done_callback(close_unused)


def close_unused(attempt: Future[C]) -> None:
    """Close the connection of a finished attempt that nobody waits for."""
    if attempt.exception() is None:
        attempt.result().close()


def _first_connected(attempts: Mapping[S, Future[C]], wait_s: float, until_failed: Future[C] | None) -> S | None:
    """Wait for a server to connect. Return None after `wait_s`, or once `until_failed` or all attempts have failed."""
    deadline = time.monotonic() + wait_s
    while True:
        pending = []
        for server, attempt in attempts.items():
            if not attempt.done():
                pending.append(attempt)
            elif attempt.exception() is None:
                return server

        left_s = deadline - time.monotonic()
        has_failed = until_failed is not None and until_failed not in pending
        if has_failed or not pending or left_s <= 0:
            return None
        wait(pending, left_s, FIRST_COMPLETED)


def _error_of(attempt: Future[C]) -> BaseException:
    error = attempt.exception() if attempt.done() else None
    return error or TimeoutError("no answer in time")
