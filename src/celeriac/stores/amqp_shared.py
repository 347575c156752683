"""A process-wide registry of publishers, shared by all objects that use the same server.

A broker offers its publisher, whose connection it keeps alive, so that the result backend needs no connection of its
own for sending.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from celeriac.stores.amqp_address import AmqpAddress
from celeriac.stores.amqp_publisher import AmqpPublisher

_offered: dict[str, list[AmqpPublisher]] = {}
_lock = threading.Lock()


def offer(address: AmqpAddress, publisher: AmqpPublisher) -> None:
    """Make a publisher available to other objects in this process. Idempotent."""
    with _lock:
        there = _offered.setdefault(_registry_key(address), [])
        if publisher not in there:
            there.append(publisher)


def withdraw(address: AmqpAddress, publisher: AmqpPublisher) -> None:
    """Remove an offered publisher before closing it. Idempotent."""
    with _lock:
        there = _offered.get(_registry_key(address), [])
        if publisher in there:
            there.remove(publisher)
        if not there:
            _offered.pop(_registry_key(address), None)


def publisher_for(address: AmqpAddress, own: Callable[[], AmqpPublisher]) -> AmqpPublisher:
    """Return the first publisher offered for `address`, or ``own()`` if there is none."""
    there = _offered.get(_registry_key(address))
    if there:
        with _lock:
            if there:
                return there[0]
    return own()


def _registry_key(address: AmqpAddress) -> str:
    return f"{address.endpoints[0].user}@{address.store_id}"


def _forget_shared_in_child() -> None:
    global _lock
    _lock = threading.Lock()
    _offered.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_shared_in_child)
