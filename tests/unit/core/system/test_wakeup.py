"""The wakeup pipe."""

from __future__ import annotations

from contextlib import closing
from unittest import mock

import pytest

from celeriac._core.system.sockets import Wakeup, wait_readable


@pytest.fixture
def wakeup():
    with closing(Wakeup()) as made:
        yield made


def is_readable(wakeup: Wakeup) -> bool:
    return bool(wait_readable([wakeup.fileno()], 0))


def test_a_wakeup_is_readable_from_notify_until_drain(wakeup):
    assert not is_readable(wakeup)
    wakeup.notify()
    wakeup.notify()
    assert is_readable(wakeup)
    assert wakeup.drain()
    assert not is_readable(wakeup)
    assert not wakeup.drain()


@pytest.mark.posix("tests a pipe")
def test_notify_does_not_block_on_a_full_pipe(wakeup):
    for _ in range(70_000):
        wakeup.notify()
    assert wakeup.drain()


def test_after_close_it_leaves_reused_descriptors_alone(wakeup):
    wakeup.close()
    with closing(Wakeup()) as other:
        wakeup.notify()
        assert not is_readable(other)
        other.notify()
        assert not wakeup.drain()
        wakeup.close()
        assert other.drain()


@pytest.mark.posix("tests a pipe")
@pytest.mark.parametrize(("method", "call"), [(Wakeup.notify, "write"), (Wakeup.drain, "read")])
def test_a_timeout_raised_by_a_signal_handler_propagates(wakeup, method, call):
    with mock.patch(f"posix.{call}", side_effect=TimeoutError), pytest.raises(TimeoutError):
        method(wakeup)
