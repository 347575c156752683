"""The attributes of `AsyncResult` that report the current state of a task."""

from __future__ import annotations

from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any

from celeriac.annotated import as_annotated
from celeriac.current import get_current_app
from celeriac.model import states
from celeriac.results.base import ResultBase, rebuild_result
from celeriac.results.tree import ResultTree
from celeriac.wire.records import ResultMeta
from celeriac.wire.times import parse_header_datetime

if TYPE_CHECKING:
    from celeriac.app import Celeriac


ENCODED_MODEL_TYPES = (dict, list)
"""The types that a model, or a collection of models, has in a decoded record."""


class ResultLooks(ResultTree):
    """The attributes of a result that report the current state of its task."""

    __slots__ = ()

    id: str
    _app: Celeriac | None
    _name: str | None

    def _meta(self) -> ResultMeta:
        """Return the current record of the task."""
        raise NotImplementedError

    @property
    def app(self) -> Celeriac:
        """The app whose result backend is queried."""
        return self._app if self._app is not None else get_current_app()

    @property
    def backend(self) -> Any:
        """The result backend of the app, `app.backend`."""
        return self.app.backend

    @property
    def task_id(self) -> str:
        """The id of the task. This is an alias of `id`."""
        return self.id

    @property
    def state(self) -> str:
        """The current state of the task, such as STARTED or SUCCESS. An unknown task is PENDING."""
        return self._meta().status

    status = state

    @property
    def result(self) -> Any:
        """The return value or exception of the task, or the metadata of its current state. Does not wait."""
        return self.value_of(self._meta())

    info = result

    def value_of(self, meta: ResultMeta) -> Any:
        """Return the value in a record, as a model if the task is known and its return annotation names one."""
        value = meta.result
        if type(value) in ENCODED_MODEL_TYPES and self._name is not None and meta.status == states.SUCCESS:
            return as_annotated(self.app, self._name, value)
        return value

    @property
    def traceback(self) -> str | None:
        """The worker's traceback as text, or None if the task has not raised."""
        return self._meta().traceback

    def ready(self) -> bool:
        """Return True if the task has finished, that is, its state is SUCCESS, FAILURE or REVOKED."""
        return self.state in states.READY_STATES

    def successful(self) -> bool:
        """Return True if the state of the task is SUCCESS."""
        return self.state == states.SUCCESS

    def failed(self) -> bool:
        """Return True if the state of the task is FAILURE."""
        return self.state == states.FAILURE

    def exists(self) -> bool:
        """Return True if the result backend has a record for this id."""
        return self.app.watcher.read(self.id) is not None

    @property
    def children(self) -> list[ResultBase] | None:
        """The results of the tasks and groups that this task sent. Available once the task has finished."""
        children = self._meta().children
        return None if children is None else [rebuild_result(child, self._app) for child in children]

    @property
    def name(self) -> str | None:
        """The name of the task. Requires `result_extended`, unless this process sent the task."""
        return self._meta().name or self._name

    task_name = name

    @property
    def args(self) -> Any:
        """The positional arguments of the task. Requires `result_extended`."""
        return self._meta().args

    @property
    def kwargs(self) -> Any:
        """The keyword arguments of the task. Requires `result_extended`."""
        return self._meta().kwargs

    @property
    def worker(self) -> str | None:
        """The name of the worker that ran the task. Requires `result_extended`."""
        return self._meta().worker

    @property
    def retries(self) -> int | None:
        """The number of times the task was retried. Requires `result_extended`."""
        return self._meta().retries

    @property
    def queue(self) -> str | None:
        """The queue that the task was delivered from. Requires `result_extended`."""
        return self._meta().queue

    @property
    def date_done(self) -> datetime | None:
        """The time at which the task finished, in UTC, or None."""
        moment = parse_header_datetime(self._meta().date_done, "date_done")
        return None if moment is None else moment.astimezone(timezone.utc)
