"""What a sandbox needs inside a Django test, on any broker.

A `TestCase` runs in one transaction that never commits. Only its own connections see its rows, and Django never calls
the callbacks of ``on_commit``.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any
from unittest import mock

from asgiref.sync import AsyncToSync, SyncToAsync
from django.db import connections, transaction

from celeriac._core.execution.coroutines import CoroutineRunner
from celeriac._core.runtime.event_loop import running_loop
from celeriac.app import django_commit
from celeriac.app.django import with_connections

_ORM_THREAD_WAIT_S = 60.0
_SAVEPOINT_STATEMENTS = ("SAVEPOINT", "RELEASE", "ROLLBACK")


class SharedConnections:
    """The database connections of the test that creates this object."""

    def __init__(self) -> None:
        self._connections = _connections_of_caller()

    @contextmanager
    def used_here(self) -> Iterator[None]:
        """Make them the connections of this thread."""
        with ExitStack() as undo:
            for connection in self._connections:
                connection.inc_thread_sharing()
                undo.callback(connection.dec_thread_sharing)
                undo.callback(connections.__setitem__, connection.alias, connections[connection.alias])
                connections[connection.alias] = connection
            yield

    @contextmanager
    def as_in_autocommit(self, is_in_task: Callable[[], bool]) -> Iterator[None]:
        """Let a statement that fails in a task undo only itself, as in a worker, and not break the test's transaction.

        In a worker, a task runs in autocommit mode. Here it runs inside the transaction of the test. Three hooks make
        up for that, as long as the task has not opened an ``atomic()`` block of its own:

        - `on_enter` gives the task's outermost block a savepoint, even if it asks for none.
        - `mark_in_own_block` keeps an error of the ORM from marking the test's transaction for rollback.
        - `execute_alone` puts a savepoint around each statement on PostgreSQL, where an error aborts the transaction.
        """
        enter_block = transaction.Atomic.__enter__
        mark_for_rollback = transaction.mark_for_rollback_on_error

        def applies(connection: Any) -> bool:
            return is_in_task() and connection.in_atomic_block and not _is_in_own_block(connection)

        def on_enter(atomic: Any) -> None:
            savepoint = atomic.savepoint or applies(transaction.get_connection(atomic.using))
            with mock.patch.object(atomic, "savepoint", savepoint):
                enter_block(atomic)

        def mark_in_own_block(using: str | None = None) -> Any:
            return nullcontext() if applies(transaction.get_connection(using)) else mark_for_rollback(using)

        def execute_alone(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
            is_alone = applies(context["connection"]) and not str(sql).startswith(_SAVEPOINT_STATEMENTS)
            if not is_alone:
                return execute(sql, params, many, context)
            with _uncounted_savepoint(context["connection"]):
                return execute(sql, params, many, context)

        with ExitStack() as undo:
            undo.enter_context(mock.patch.object(transaction.Atomic, "__enter__", on_enter))
            undo.enter_context(mock.patch.object(transaction, "mark_for_rollback_on_error", mark_in_own_block))
            for connection in self._connections:
                if connection.vendor == "postgresql":  # the others undo only the statement by themselves
                    undo.enter_context(connection.execute_wrapper(execute_alone))
            yield


@contextmanager
def _uncounted_savepoint(connection: Any) -> Iterator[None]:
    """Undo the block if it raises. The driver's own cursor keeps these statements out of ``assertNumQueries``."""
    with connection.wrap_database_errors, connection.connection.cursor() as cursor:
        cursor.execute("SAVEPOINT celeriac_statement")
        try:
            yield
        except BaseException:
            cursor.execute("ROLLBACK TO SAVEPOINT celeriac_statement")
            raise
        finally:
            cursor.execute("RELEASE SAVEPOINT celeriac_statement")


def _is_in_own_block(connection: Any) -> bool:
    """Return whether an ``atomic()`` block is open that is not one of the `TestCase`."""
    return any(not block._from_testcase for block in connection.atomic_blocks)  # noqa: SLF001 - Django's only sign


def _connections_of_caller() -> Sequence[Any]:
    """Return the connections that the caller's queries use.

    Each thread has its own connections. Django runs the queries of a coroutine on another thread, so in an async test
    that thread is asked for its connections.
    """
    if running_loop() is None:
        return list(connections.all())
    orm_thread = getattr(AsyncToSync.executors, "current", None) or SyncToAsync.single_thread_executor
    return list(orm_thread.submit(connections.all).result(_ORM_THREAD_WAIT_S))


class ConnectedCoroutineRunner(CoroutineRunner):
    """Runs coroutines whose queries use the connections of the calling thread."""

    def __call__(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run the coroutine and return its result, or raise its exception."""
        return super().__call__(with_connections(connections.all(), coroutine))


class _PendingSend:
    """A callback that sends once, even if ``captureOnCommitCallbacks`` calls it too."""

    def __init__(self, send: Callable[[], object]) -> None:
        self._send = send
        self._is_sent = False

    def __call__(self) -> None:
        if not self._is_sent:
            self._is_sent = True
            self._send()


@contextmanager
def sending_on_commit() -> Iterator[None]:
    """Make `Task.delay_on_commit` send when only the ``atomic()`` blocks of the `TestCase` itself are still open."""
    exit_block = transaction.Atomic.__exit__
    defer_to_commit = django_commit.defer_to_commit

    def on_exit(atomic: Any, kind: Any, error: Any, trace: Any) -> None:
        exit_block(atomic, kind, error, trace)
        _send_if_committed()

    def defer_in_test(send: Callable[[], object]) -> bool:
        is_deferred = defer_to_commit(_PendingSend(send))  # Django drops it if its block is rolled back
        _send_if_committed()
        return is_deferred

    with (
        mock.patch.object(transaction.Atomic, "__exit__", on_exit),
        mock.patch.object(django_commit, "defer_to_commit", defer_in_test),
    ):
        yield


def _send_if_committed() -> None:
    """Send the tasks that wait for a commit, unless the code under test still has an ``atomic()`` block open.

    Nothing is sent either if the transaction is marked for rollback. The callbacks stay in Django's list, and each
    `_PendingSend` ignores further calls.
    """
    connection = transaction.get_connection()
    if _is_in_own_block(connection) or connection.needs_rollback:
        return
    for _savepoints, callback, _is_robust in tuple(connection.run_on_commit):
        if isinstance(callback, _PendingSend):
            callback()
