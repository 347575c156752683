"""Abortable tasks: tasks that periodically check whether they have been asked to stop.

    @app.task(bind=True, base=AbortableTask)
    def export(self, ids):
        for one in ids:
            if self.is_aborted():
                return None
            write(one)

    result = export.delay(ids)
    result.abort()

This needs a result backend that stores results. To stop a task that does not cooperate, revoke it with
``terminate=True``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar
from uuid import UUID

from celeriac._core.model.states import READY_STATES
from celeriac.app.task import Task
from celeriac.result.async_result import AsyncResult

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

ABORTED = "ABORTED"
"""The state of an unfinished task that was asked to stop."""

__all__ = ["ABORTED", "AbortableAsyncResult", "AbortableTask"]


class AbortableAsyncResult(AsyncResult[R_co]):
    """The result of an abortable task."""

    __slots__ = ()

    def is_aborted(self) -> bool:
        """Return whether the task was asked to stop and has not finished."""
        state = self.state
        if state in READY_STATES:
            return False
        return state == ABORTED or _request_for(self.app, self.id).state == ABORTED

    def abort(self) -> None:
        """Ask the task to stop. The task decides whether and when it does. A finished task keeps its state.

        Raises:
            NotImplementedError: The result backend does not store results, so the task could not see the request.
        """
        app = self.app
        require_stored_results(app)
        if not self.ready():
            app.backend.store_result(_request_for(app, self.id).id, None, ABORTED)
            app.backend.store_result(self.id, None, ABORTED)

    def forget(self) -> None:
        """Delete the stored results of this task and its parents, and the request to stop it."""
        super().forget()
        _request_for(self.app, self.id).forget()


class AbortableTask(Task[P, R], Generic[P, R]):
    """Base class for tasks that check whether they were asked to stop."""

    abstract = True

    def is_aborted(self, **kwargs: Any) -> bool:
        """Return whether the task was asked to stop.

        Each call queries the result backend, so avoid calling it on every iteration of a tight loop.

        Args:
            **kwargs: ``task_id`` selects another run of this task. The default is the current request.

        Raises:
            NotImplementedError: The result backend does not store results.
        """
        task_id = kwargs.get("task_id", self.request.id)
        if task_id is None:
            return False
        require_stored_results(self.app)
        return self.AsyncResult(task_id).is_aborted()

    def after_return(
        self, status: str, retval: Any, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any], einfo: Any
    ) -> None:
        """Delete the request to stop, so that a later call with this id runs. An override should call this method."""
        super().after_return(status, retval, task_id, args, kwargs, einfo)
        results = self.app._celeriac.result_consumer
        # There is no request to delete without a result backend, or with one such as rpc://, which stores nothing.
        if results.shares_results() and not self.request.is_eager:
            results.backend().forget([_request_for(self.app, task_id).id])

    def AsyncResult(self, task_id: str | UUID, **kwargs: Any) -> AbortableAsyncResult[R]:  # noqa: N802 - Celery's public name
        """Return the `AbortableAsyncResult` for `task_id`."""
        return AbortableAsyncResult(task_id, app=self.app, task_name=self.name, **kwargs)

    if not TYPE_CHECKING:

        def apply_async(
            self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, *more: Any, **options: Any
        ) -> Any:
            """Send the task, as `Task.apply_async` does, and return an `AbortableAsyncResult`."""
            sent = super().apply_async(args, kwargs, *more, **options)
            if type(sent) is not AsyncResult:  # the task ran eagerly
                return sent
            return self.AsyncResult(sent.id, parent=sent.parent, ignored=sent.ignored)

    else:

        def delay(self, *args: P.args, **kwargs: P.kwargs) -> AbortableAsyncResult[R]:
            """Send the task, as `Task.delay` does, and return an `AbortableAsyncResult`."""
            raise NotImplementedError


def _request_for(app: Celeriac, task_id: str) -> AsyncResult[None]:
    """Return the record that holds the request to stop a task.

    `abort` also writes the state ABORTED to the task's own record, but the task overwrites that record when it reports
    progress. The request is therefore kept in a second record, under the id ``<task id>-abort``.
    """
    return AsyncResult(f"{task_id}-abort", app=app)


def require_stored_results(app: Celeriac) -> None:
    """Raise NotImplementedError if the app's workers cannot read results from its backend."""
    if app._celeriac.result_consumer.backend().facts.addressed:
        raise NotImplementedError(
            "abortable tasks need a result backend that stores results: with rpc:// a worker cannot read them; set "
            "result_backend, for instance to redis://"
        )
