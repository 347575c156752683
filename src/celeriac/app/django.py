"""The integration with Django: setup, system checks, and database connections around tasks and forks.

An app imports this module only if ``DJANGO_SETTINGS_MODULE`` is set.
"""

from __future__ import annotations

import inspect
import logging
import os
import threading
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import django
from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.apps import apps
from django.core import checks
from django.core.cache import close_caches
from django.db import Error, connections, reset_queries

from celeriac._client.protocols import TaskLike
from celeriac._core.model.runs.context import get_current_run, is_batch_item
from celeriac._core.runtime import signals
from celeriac._core.runtime.django_tests import is_testing
from celeriac._core.runtime.django_threads import close_broken_connections
from celeriac._core.system.fork import WORKER_FORK_HOOKS
from celeriac._core.system.processes import has_green_threads
from celeriac._features.batches.buffer import BODY_SCOPES
from celeriac.app import django_checks  # noqa: F401 - it registers itself  # pyright: ignore[reportUnusedImport]

log = logging.getLogger("celeriac.worker")

_TASK_SIGNALS = (
    signals.task_success,
    signals.task_failure,
    signals.task_retry,
    signals.task_internal_error,
    signals.task_postrun,
    signals.task_received,
    signals.task_revoked,
    signals.task_unknown,
    signals.task_rejected,
)
"""The signals about tasks, except `task_prerun`, before which connections are always tested."""


def install() -> None:
    """Set Django up, run its system checks, and make workers manage its connections."""
    if not apps.ready and not apps.loading:
        django.setup()
    if close_before_fork not in WORKER_FORK_HOOKS:
        WORKER_FORK_HOOKS.append(close_before_fork)
    # Worker processes and `start_worker` send this signal. In a test run, the receivers stay for all later tests.
    signals.worker_process_init.connect(_manage_connections)
    signals.celeryd_after_setup.connect(_check_before_receivers)
    # The checks also import the URL configuration, which some projects rely on to register their tasks.
    if apps.ready and not os.environ.get("CELERY_SKIP_CHECKS"):
        messages = checks.run_checks()

        def report(**_: Any) -> None:
            _log_checks(messages)

        signals.celeryd_after_setup.connect(report, weak=False, dispatch_uid="celeriac.django.checks")


def _log_checks(messages: Sequence[Any]) -> None:
    for message in messages:
        if not message.is_silenced():
            log.log(message.level, "Django system check: %s", message, extra={"action": "django_check"})


def close_before_fork() -> None:
    """Close this thread's connections and all connection pools, so that no two processes share a socket."""
    connection: Any  # only some backends have a pool
    for connection in connections.all(initialized_only=True):
        with suppress(Error):  # a broken connection is dropped anyway
            connection.close()
        if hasattr(connection, "close_pool"):
            connection.close_pool()
    close_caches()


def _close_outside_transactions() -> None:
    """Close this thread's connections whatever their age, except those in a transaction, such as that of a test."""
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            with suppress(Error):  # a broken connection is dropped anyway
                connection.close()


async def with_connections(task_connections: Sequence[Any], body: Awaitable[Any]) -> Any:
    """Await `body`, whose queries use the connections of the calling thread, with their transactions and schemas."""

    def use_own() -> None:
        for connection in task_connections:
            connections[connection.alias] = connection

    for connection in task_connections:
        connection.inc_thread_sharing()
    try:
        async with ThreadSensitiveContext():  # a thread for this body's queries alone
            await sync_to_async(use_own)()
            return await body
    finally:
        for connection in task_connections:
            connection.dec_thread_sharing()


def _check_before_receivers(**_: Any) -> None:
    """Drop broken connections before the project's receivers run. A signal without receivers costs no query."""
    for signal in _TASK_SIGNALS:
        if signal.receivers:
            signal.connect_first(close_broken_connections)


def _manage_connections(**_: Any) -> None:
    """Make this process clean up Django's connections around each task, and around the body of each batch task."""
    _check_before_receivers()
    signals.task_prerun.connect_first(_task_connections.before_task)
    signals.task_postrun.connect(_task_connections.after_task)
    if _task_connections.around_batch not in BODY_SCOPES:
        BODY_SCOPES.append(_task_connections.around_batch)


def _has_no_connections(task: TaskLike) -> bool:
    """Return whether the current run has no connections of its own to clean up.

    An eager run uses the connections of its caller. One call of a batch task only waits for its batch, whose body is
    handled by `around_batch`.
    """
    run = get_current_run()
    return task.request.is_eager or (run is not None and is_batch_item(run))


class _TaskConnections:
    """Treats each task as Django treats a request, which honours ``CONN_MAX_AGE`` and connection pools.

    The ORM calls of all coroutine tasks run on asgiref's shared thread, so their connections are closed on that thread.
    """

    def __init__(self) -> None:
        self._thread = threading.local()
        """Has the attribute `tasks`: the number of tasks that have ended on each thread."""
        self._coroutines: set[str] = set()
        """The ids of the running coroutine tasks, which share the connections of asgiref's thread."""

    def before_task(self, task: TaskLike, task_id: str, **_: Any) -> None:
        """Drop this thread's connections that the server has closed since the last task.

        A task on an event loop makes its queries on other threads, where `ThreadCall` does the same.
        """
        if _has_no_connections(task):
            return
        if inspect.iscoroutinefunction(task.run):
            self._coroutines.add(task_id)
        if not task._celeriac.runs_on_loop:
            close_broken_connections()

    def after_task(self, task: TaskLike, task_id: str, **_: Any) -> None:
        """Close expired connections and the caches."""
        if _has_no_connections(task):
            return
        conf = task.app.conf
        tasks_max = int(conf.get("db_reuse_max") or conf.get("CELERY_DB_REUSE_MAX") or 1)
        if inspect.iscoroutinefunction(task.run):
            self._coroutines.discard(task_id)
            if not self._coroutines:  # another one may be reading from a cursor
                SyncToAsync.single_thread_executor.submit(self._release, tasks_max)
        # Both cases apply to a coroutine function under a plain `__call__`, which also has a thread of its own.
        if not task._celeriac.runs_on_loop:
            self._release(tasks_max)

    @contextmanager
    def around_batch(self, task: TaskLike) -> Iterator[None]:
        """Treat the body of a batch as one task."""
        self.before_task(task, task.name)
        try:
            yield
        finally:
            self.after_task(task, task.name)

    def _release(self, tasks_max: int) -> None:
        """Clean up this thread after a task. Expired connections are closed after every `tasks_max` tasks."""
        self._thread.tasks = getattr(self._thread, "tasks", 0) + 1
        if is_testing() or has_green_threads():  # a greenlet's connections cannot serve another task
            _close_outside_transactions()
        elif self._thread.tasks % tasks_max == 0:
            for connection in connections.all(initialized_only=True):
                with suppress(Error):  # a broken connection is dropped anyway
                    connection.close_if_unusable_or_obsolete()
        reset_queries()  # with DEBUG on, Django keeps the text of every query
        close_caches()


_task_connections = _TaskConnections()
