"""The descriptor on which a node waits for its connection."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing

import pytest

from celeriac._core.system.sockets import wait_readable
from celeriac.adapters.amqp.client.channel import PendingReply
from celeriac.adapters.amqp.client.connection import ConnectionWakeup
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.posix("elsewhere a thread makes the descriptor readable, which takes a while")

_OTHER_THREAD_S = 0.05
"""How long the first thread stands still, unless the other has finished."""


def run_interleaved(first: Callable[[], None], second: Callable[[], None], line: int) -> bool:
    """Run `second` on another thread before the nth line of `first`. Return False if that has fewer lines."""
    other = threading.Thread(target=second)
    lines = 0

    def trace(_frame, event, _argument):
        nonlocal lines
        if event == "line":
            lines += 1
            if lines == line:
                other.start()
                other.join(_OTHER_THREAD_S)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        first()
    finally:
        sys.settrace(previous)
    if lines >= line:
        other.join()
    return lines >= line


@pytest.mark.parametrize("was_set", [False, True])
@pytest.mark.parametrize(("first", "second"), [("notify", "clear"), ("clear", "notify"), ("notify", "notify")])
def test_the_descriptor_can_be_cleared_and_set_after_any_interleaving(first, second, was_set):
    """One that stays readable keeps the node spinning, and one that stays silent lets it sleep through a delivery."""
    line = 0
    has_line = True
    while has_line:
        line += 1
        with closing(ConnectionWakeup()) as wakeup:
            if was_set:
                wakeup.notify()
            has_line = run_interleaved(getattr(wakeup, first), getattr(wakeup, second), line)

            wakeup.clear()
            assert not wait_readable([wakeup.fileno()], 0), line
            wakeup.notify()
            assert wait_readable([wakeup.fileno()], 0), line
    assert line > 1


def test_a_thread_that_waits_beside_an_idle_reader_returns_when_that_ends():
    """It may then have to read the socket itself."""
    connection = SharedAmqpConnection(AmqpAddress.parse("amqp://127.0.0.1", {}), "never opened")
    connection.has_reader = True
    connection.is_reader_idle = True
    awaited = PendingReply()
    waiter = threading.Thread(target=connection.wait_for_event, args=(awaited, time.monotonic() + 3600), daemon=True)
    waiter.start()
    eventually(lambda: awaited.wake is not None, what="the thread waits")

    connection.end_idleness()

    waiter.join(WAIT_S)
    assert not waiter.is_alive()
