"""Django's connections on the threads that work for coroutines. Django is used only if the program has loaded it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, TypeVar

from celeriac._core.runtime.django_tests import is_testing

if TYPE_CHECKING:
    from concurrent.futures import Executor

T = TypeVar("T")


def uses_django() -> bool:
    """Return whether the program can make queries with Django."""
    return hasattr(sys.modules.get("django.db"), "connections") and sys.modules["django.conf"].settings.configured


def close_broken_connections(**_: Any) -> None:
    """Close this thread's connections that no longer work, except inside a transaction. Costs one query for each."""
    db = sys.modules["django.db"]
    for connection in db.connections.all(initialized_only=True):
        if connection.connection is not None and not connection.in_atomic_block and not connection.is_usable():
            with suppress(db.Error):  # it is dropped anyway
                connection.close()


@contextmanager
def managed_connections() -> Iterator[None]:
    """Treat the block as Django treats a request, on a thread that serves another task next."""
    if not uses_django():
        yield
        return

    db = sys.modules["django.db"]
    close_broken_connections()
    try:
        yield
    finally:
        for connection in db.connections.all(initialized_only=True):
            with suppress(db.Error):  # a broken connection is dropped anyway
                if connection.in_atomic_block or is_testing():
                    del db.connections[connection.alias]  # closed in a transaction, it would never reconnect
                    connection.close()
                else:
                    connection.close_if_unusable_or_obsolete()
        db.reset_queries()


@contextmanager
def lent_connections() -> Iterator[None]:
    """Let the coroutines that this thread waits for in the block use its connections, with their transactions."""
    if not uses_django():
        yield
        return

    from concurrent.futures import ThreadPoolExecutor  # imported lazily: rarely needed

    asgiref = sys.modules["asgiref.sync"]
    connections = sys.modules["django.db"].connections
    own = connections.all()

    def use_own() -> None:
        for connection in own:
            connections[connection.alias] = connection

    with ExitStack() as undo:
        for connection in own:
            connection.inc_thread_sharing()
            undo.callback(connection.dec_thread_sharing)

        thread = ThreadPoolExecutor(1, "queries", initializer=use_own)
        undo.callback(thread.shutdown, wait=False)

        # Both of asgiref's ways to choose a thread may name this one, which cannot serve queries while it waits.
        scope = asgiref.ThreadSensitiveContext()
        asgiref.SyncToAsync.context_to_thread_executor[scope] = thread
        current_scope = asgiref.SyncToAsync.thread_sensitive_context
        undo.callback(current_scope.reset, current_scope.set(scope))
        waiting = asgiref.AsyncToSync.executors
        undo.callback(setattr, waiting, "current", getattr(waiting, "current", None))
        waiting.current = None
        yield


def own_query_thread() -> Executor | None:
    """Return the thread of the calling coroutine's queries, unless it is the one that all coroutines share."""
    if not uses_django():
        return None
    asgiref = sys.modules["asgiref.sync"]
    thread: Executor | None = getattr(asgiref.AsyncToSync.executors, "current", None)
    scope = asgiref.SyncToAsync.thread_sensitive_context.get(None)
    if thread is None and scope is not None:
        thread = asgiref.SyncToAsync.context_to_thread_executor.get(scope)
    return thread


async def on_query_thread(function: Callable[[], T]) -> T:
    """Return ``function()``, called on the thread of the calling coroutine's queries."""
    value: T = await sys.modules["asgiref.sync"].sync_to_async(function)()
    return value


def check_shared_query_thread() -> None:
    """Have the thread that all coroutines share drop its broken connections before its next query."""
    if uses_django():
        sys.modules["asgiref.sync"].SyncToAsync.single_thread_executor.submit(close_broken_connections)


def adopt_locals() -> None:
    """Show this thread the values of ``asgiref.Local`` that another has set in the context, such as the time zone."""
    restore = getattr(sys.modules.get("asgiref.sync"), "_restore_context", None)  # asgiref has no public way
    if restore is not None:
        restore(copy_context())
