"""Key-value workloads that run concurrently in test threads or client processes."""

from __future__ import annotations

import time

from celeriac._core.model.ports import AtomicKvStore

_BOUND_S = 60.0
"""Time limit after which a contended operation counts as starved."""
_SLEEP_S = 0.0005
_HELD_S = 30.0
"""Expiry of a lock, much longer than its owner needs."""


def add_on(kv: AtomicKvStore, key: str, times: int) -> list[int]:
    """Increment `key` `times` times and return each new value."""
    return [kv.incr(key, 1, None) for _ in range(times)]


def swap_on(kv: AtomicKvStore, key: str, times: int) -> int:
    """Increment `key` `times` times with compare-and-set, and return the number of failed attempts.

    Raises:
        TimeoutError: The increments did not finish in time.
    """
    ends_at = time.monotonic() + _BOUND_S
    done = 0
    refused = 0
    while done < times:
        old = kv.get_many([key])[0]
        new = b"%d" % (int(old or b"0") + 1)
        if kv.compare_and_set(key, old, new, None):
            done += 1
        else:
            refused += 1
        _check(ends_at)
    return refused


def lock_on(kv: AtomicKvStore, name: str, own: str, times: int) -> None:
    """Increment a value `times` times, each time under a lock.

    Raises:
        TimeoutError: The increments did not finish in time.
    """
    ends_at = time.monotonic() + _BOUND_S
    lock = f"{name}:lock"
    value = f"{name}:value"
    token = own.encode()
    for _ in range(times):
        while not kv.add_if_absent(lock, token, _HELD_S):
            time.sleep(_SLEEP_S)
            _check(ends_at)
        old = kv.get_many([value])[0]
        time.sleep(_SLEEP_S)  # widens the race if the lock is not exclusive
        kv.set(value, b"%d" % (int(old or b"0") + 1), None)
        if not kv.compare_and_set(lock, token, None, None):
            raise AssertionError(f"{own} lost the lock it held")


def win_on(kv: AtomicKvStore, prefix: str, own: str, count: int) -> list[str]:
    """Try to add each of `count` keys and return those that this caller added."""
    return [
        key for key in (f"{prefix}{number}" for number in range(count)) if kv.add_if_absent(key, own.encode(), None)
    ]


def _check(ends_at: float) -> None:
    if time.monotonic() > ends_at:
        raise TimeoutError(f"the contended operation did not succeed within {_BOUND_S:g} s")
