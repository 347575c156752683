"""Sending after the commit of Django's default database.

``transaction.on_commit`` connects to the database even where there is no transaction, which Django refuses in a
coroutine and in a test without a database.
"""

from __future__ import annotations

from collections.abc import Callable

from asgiref.sync import AsyncToSync
from django.db import transaction

from celeriac._core.runtime.event_loop import running_loop

_WAITING_THREAD_TIMEOUT_S = 30.0


def send_on_commit(send: Callable[[], object]) -> None:
    """Call `send` when the caller's transaction commits, or now if there is none."""
    is_deferred = defer_to_commit(send) if running_loop() is None else _defer_in_waiting_thread(send)
    if not is_deferred:
        send()


def defer_to_commit(send: Callable[[], object]) -> bool:
    """Register `send` with this thread's transaction, and return whether there is one. A sandbox wraps this function."""
    connection = transaction.get_connection()
    if not connection.in_atomic_block and (connection.connection is None or connection.autocommit):
        return False
    transaction.on_commit(send)
    return True


def _defer_in_waiting_thread(send: Callable[[], object]) -> bool:
    """A coroutine is only in the transaction of the thread that waits for it in ``async_to_sync``."""
    waiting_thread = getattr(AsyncToSync.executors, "current", None)
    if waiting_thread is None:
        return False
    try:
        deferred = waiting_thread.submit(defer_to_commit, send)
    except RuntimeError:  # the coroutine has outlived that call, or runs on that thread
        return False
    return bool(deferred.result(_WAITING_THREAD_TIMEOUT_S))
