"""Conversion of a task's stored outcome to an exception, a dictionary or a model."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from celeriac._client.protocols import AppLike
from celeriac._core.model import states
from celeriac._core.model.errors import TaskError, TaskRevokedError
from celeriac._core.wire.exceptions import format_exception
from celeriac._core.wire.records import ResultMeta
from celeriac._core.wire.serialization.serializers import is_pickle, serializer_named


class RemoteTraceback(Exception):
    """The traceback of a worker, as the cause of the exception raised here."""

    def __str__(self) -> str:
        return f"\n\n{self.args[0]}"


def rebuild_error(meta: ResultMeta) -> Exception:
    """Return the exception of a failed task, with the worker's traceback as its cause.

    A BaseException that is not an `Exception` would mean something else in the caller: CancelledError would look like
    the caller's own cancellation, and SystemExit would end its process. It is therefore wrapped in a TaskError that
    names it and has it as its cause.
    """
    error: BaseException
    if isinstance(meta.result, BaseException):
        error = meta.result
    elif meta.status == states.REVOKED:
        error = TaskRevokedError(str(meta.result or "revoked"))
    else:
        error = Exception(meta.result)

    if meta.traceback:
        BaseException.__setattr__(error, "__cause__", RemoteTraceback(meta.traceback))  # it may be frozen

    if not isinstance(error, Exception):
        wrapper = TaskError(f"the task ended with {format_exception(error)}")
        wrapper.__cause__ = error
        return wrapper
    return error


def throw(meta: ResultMeta, propagated: Collection[str] = states.PROPAGATE_STATES) -> None:
    """Raise the task's exception if its state is in `propagated`."""
    if meta.status in propagated:
        raise rebuild_error(meta)


def as_dict(meta: ResultMeta) -> dict[str, Any]:
    """Return a decoded record as the dictionary that callbacks receive."""
    return {name: getattr(meta, name) for name in meta.__struct_fields__ if name != "marked_result"}


def as_annotated(app: AppLike, name: str, meta: ResultMeta) -> Any:
    """Convert a task's result to its annotated return type.

    The value is returned unchanged if the task is not registered in this process or the value does not fit.
    """
    task = app.tasks.get(name)
    models = None if task is None else task._celeriac.models()
    if models is None or models.result is None:
        return meta.result
    if is_pickle(serializer_named(app.conf["result_serializer"])):
        return meta.result

    try:
        return models.result.load(meta.marked_result or meta.result)
    except ValueError:
        return meta.result
