"""Tasks that can be asked to stop, and look now and then whether they have been.

    @app.task(bind=True, base=AbortableTask)
    def export(self, ids):
        for one in ids:
            if self.is_aborted():
                return None
            write(one)

    result = export.delay(ids)
    result.abort()

It needs a result backend that keeps results. A task that is to be ended whether it looks or not is revoked with
``terminate=True``.
"""

# An app and its tasks know each other's types; at run time the imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from celeriac.results.handle import AsyncResult
from celeriac.task import Task

if TYPE_CHECKING:
    from celeriac.app import Celeriac

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

ABORTED = "ABORTED"
"""The state of a task that was asked to stop and has not ended."""

__all__ = ["ABORTED", "AbortableAsyncResult", "AbortableTask"]


class AbortableAsyncResult(AsyncResult[R_co]):
    """The result of a task that can be asked to stop."""

    __slots__ = ()

    def is_aborted(self) -> bool:
        """True if it was asked to stop and has not ended."""
        return self.state == ABORTED

    def abort(self) -> None:
        """Ask the task to stop. Whether and when it does is its own business; one that has ended stays as it ended.

        Raises NotImplementedError where results are not kept, for the task could not know.
        """
        app = self.app
        require_kept(app)
        if not self.ready():
            app.backend.store_result(self.id, None, ABORTED)


class AbortableTask(Task[P, R], Generic[P, R]):
    """Base of tasks that look whether they were asked to stop."""

    abstract = True

    def is_aborted(self, **kwargs: Any) -> bool:
        """True if somebody has asked the task to stop; of another task of this name with ``task_id=``.

        It asks the result backend: in a tight loop, not each time around.
        """
        task_id = kwargs.get("task_id", self.request.id)
        if task_id is None:
            return False
        require_kept(self.app)
        return self.AsyncResult(task_id).is_aborted()

    def AsyncResult(self, task_id: str, **kwargs: Any) -> AbortableAsyncResult[R]:  # noqa: N802 - Celery's public name
        """The handle of a result of this task."""
        return AbortableAsyncResult(task_id, app=self.app, task_name=self.name, **kwargs)

    if not TYPE_CHECKING:

        def apply_async(
            self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, *more: Any, **options: Any
        ) -> Any:
            """As of any task; what it returns can be aborted."""
            sent = super().apply_async(args, kwargs, *more, **options)
            if type(sent) is not AsyncResult:  # it has run in place
                return sent
            return self.AsyncResult(sent.id, parent=sent.parent, ignored=sent.ignored)

    else:

        def delay(self, *args: P.args, **kwargs: P.kwargs) -> AbortableAsyncResult[R]:
            """As of any task; what it returns can be aborted."""
            raise NotImplementedError


def require_kept(app: Celeriac) -> None:
    """Raise NotImplementedError if the app's results are not kept where its workers can look."""
    if app.watcher.backend().facts.addressed:
        raise NotImplementedError(
            "abortable tasks need a result backend that keeps results: with rpc:// a worker cannot read them; set "
            "result_backend, for instance to redis://"
        )
