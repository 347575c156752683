"""A node's watch for the revocations and changes of schedules that a dead process has left undone (``django://``).

Whoever waits for the changes of committed transactions also makes those of a process that has died. No program may
happen to wait, though, while a revoked task becomes due. So each node does: once before its first claim, and then at
intervals.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from celeriac._core.logs.errors import log_server_error
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.ports import Broker
from celeriac._core.runtime.throttle import LogOnce

_CHECK_EACH_S = 5.0
_ACTION = "committed_changes_unchecked"


@contextmanager
def watching_left_changes(broker: Broker, make_left: Callable[[Sequence[bytes]], None]) -> Iterator[None]:
    """Make the changes that dead processes have left, now and while the block runs, if the broker has such changes."""
    implicit = None if broker.transactions is None else broker.transactions.implicit
    if implicit is None:
        yield
        return

    report = LogOnce(log_server_error)
    has_ended = threading.Event()

    def check() -> None:
        try:
            implicit.await_committed_changes(lambda: broker.transactions, make_left)
        except CeleriacError as exc:
            if not has_ended.is_set():  # otherwise the broker has been closed
                report(_ACTION, f"cannot tell whether a process has died after its commit, trying again: {exc}")
        else:
            report.clear(_ACTION)

    def watch() -> None:
        while not has_ended.wait(_CHECK_EACH_S):
            check()

    check()
    threading.Thread(target=watch, name="left-changes", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
