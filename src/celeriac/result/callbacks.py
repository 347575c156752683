"""Callbacks that run when results become available, for `AsyncResult.then` and `ResultSet.then`."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from types import MethodType
from typing import TYPE_CHECKING, Any, Protocol

from celeriac._client.listener import ResultSubscription
from celeriac._client.loops import dispatch_calls
from celeriac._client.protocols import AppLike
from celeriac._core.model.calls.result_handle import ResultHandle
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.states import PROPAGATE_STATES
from celeriac._core.runtime.event_loop import running_loop
from celeriac.result.outcomes import rebuild_error

if TYPE_CHECKING:
    from celeriac._core.model.message import Record
    from celeriac._core.wire.records import ResultMeta


class SingleResult(Protocol):
    """The part of `AsyncResult` that this module needs."""

    id: str

    def known(self) -> ResultMeta | None:
        """Return the cached outcome, or None."""
        ...

    def cache_final(self, meta: ResultMeta) -> None:
        """Cache the final outcome."""
        ...


class ResultCallbacks:
    """The callbacks of one `then` call: one receives the finished result, the other the first exception."""

    def __init__(
        self,
        handle: ResultHandle,
        callback: Callable[[Any], object],
        on_error: Callable[[BaseException], object] | None,
        weak: bool,
    ) -> None:
        if not callable(callback):
            raise TypeError(f"then() needs a callable, got {callback!r}")
        self._handle = handle
        self._callback = _weak_callback(callback) if weak else callback
        self._on_error = _weak_callback(on_error) if weak and on_error is not None else on_error

    def ended(self, metas: Sequence[ResultMeta]) -> None:
        """Call the callback that matches the outcomes of the finished tasks."""
        failed = next((meta for meta in metas if meta.status in PROPAGATE_STATES), None)
        if failed is not None and self._on_error is not None:
            self._on_error(rebuild_error(failed))
        else:
            self._callback(self._handle)

    def on_read_error(self, error: BaseException) -> None:
        """Pass an error from reading the results to `on_error`, or raise it if there is none."""
        if self._on_error is None:
            raise error
        self._on_error(error)


def _weak_callback(function: Callable[[Any], object]) -> Callable[[Any], object]:
    find = weakref.WeakMethod(function) if isinstance(function, MethodType) else weakref.ref(function)

    def call(argument: Any) -> object:
        callback: Callable[[Any], object] | None = find()
        return None if callback is None else callback(argument)

    return call


def call_when_ended(app: AppLike, leaves: Sequence[SingleResult], callbacks: ResultCallbacks) -> None:
    """Run the callbacks when all tasks have finished: on the running event loop if any, else on the listener thread."""
    loop = running_loop()
    metas = {leaf.id: meta for leaf in leaves if (meta := leaf.known()) is not None}
    missing = {leaf.id for leaf in leaves} - metas.keys()

    def arrived(record: Record | None, error: BaseException | None) -> None:
        if not missing:  # a read error has been reported already
            return

        if record is not None:
            try:
                metas[record.id] = app._celeriac.decode_result(record)
            except CeleriacError as exc:  # the record cannot be decoded, for example because of `result_accept_content`
                error = exc

        if record is None or error is not None:
            missing.clear()
            assert error is not None
            callbacks.on_read_error(error)
            return

        missing.discard(record.id)
        if not missing:
            end()

    def end() -> None:
        for leaf in leaves:
            leaf.cache_final(metas[leaf.id])
        callbacks.ended([metas[leaf.id] for leaf in leaves])

    if missing:
        app._celeriac.result_consumer.listener.add([ResultSubscription(task_id, loop, arrived) for task_id in missing])
    else:
        dispatch_calls([(loop, (end, ()))])
