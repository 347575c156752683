"""Lookup of the exception of a failed chord header, for callers that wait on the chord's body or on a later step.

The body's stored state is a ChordError. A result that can reach the header through its parents raises the exception of
the failed member instead. Members are read only after a failure, after a timeout, or at intervals during a long wait,
so a wide chord does not need a subscription for each member.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from typing import Any, TypeVar

from celeriac._core.model import states
from celeriac._core.model.errors import BackendUnavailable, ChordError, TimeoutError  # noqa: A004 - Celery's public name
from celeriac._core.model.message import Record
from celeriac._core.wire.records import ResultMeta
from celeriac.result.base import ResultBase
from celeriac.result.outcomes import throw

T = TypeVar("T")

_POLL_S_MIN = 1.0
_READS_PER_S_MAX = 1000
"""Polling reads at most this many records a second on average."""
_COMMIT_WAIT_S = 5.0
"""A member is counted before its result is committed, so the ChordError can be visible first. This bounds the wait for
the member's record, which never arrives if it was ignored or has been forgotten."""


class HeaderWatch:
    """A check for failures among the tasks before a result, during one call of `get` or `aget`."""

    def __init__(self, result: ResultBase) -> None:
        self._app = result.app
        parents = reversed([*result.parents()])
        self._leaves: list[Any] = [leaf for parent in parents for leaf in parent.leaves()]
        """The results of the single tasks in all earlier steps, in workflow order."""
        self._succeeded: set[str] = set()
        self._poll_s = max(_POLL_S_MIN, len(self._leaves) / _READS_PER_S_MAX)
        self._poll_at = time.monotonic() + self._poll_s

    def polling(self, on_interval: Callable[[], object] | None) -> Callable[[], None]:
        """Return an `on_interval` callback that calls the given one, and raises the exception of a failed member."""

        def poll() -> None:
            if on_interval is not None:
                on_interval()
            if time.monotonic() >= self._poll_at:
                self._check()
                self._poll_at = time.monotonic() + self._poll_s

        return poll

    async def apolling(self, waiting: Awaitable[T]) -> T:
        """Await `waiting`, and raise the exception of a member that fails meanwhile."""
        import asyncio

        task = asyncio.ensure_future(waiting)
        try:
            # The first item of the value is the set of finished tasks, which is empty after a timeout.
            while not (await asyncio.wait([task], timeout=self._poll_s))[0]:
                await asyncio.to_thread(self._check)
            return task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def explain(self, error: Exception, timeout_s: float | None) -> None:
        """Raise the exception of the member that caused this ChordError or timeout. Return if there is none."""
        if not isinstance(error, ChordError):
            self._check()
            return

        failures, missing = self._read()
        _raise_own(failures)

        # No task has a failure of its own stored yet. The one that caused the ChordError may not be committed yet.
        if missing:
            wait_s = _COMMIT_WAIT_S if timeout_s is None else min(timeout_s, _COMMIT_WAIT_S)
            with closing(self._app._celeriac.result_consumer.wait_many(missing, wait_s)) as batches:
                for records in batches:
                    _raise_own(
                        self._app._celeriac.decode_result(record)
                        for record in records
                        if record.state in states.PROPAGATE_STATES
                    )

    async def aexplain(self, error: Exception, timeout_s: float | None) -> None:
        """Run `explain` without blocking the event loop."""
        import asyncio

        await asyncio.to_thread(self.explain, error, timeout_s)

    def _check(self) -> None:
        """Raise the exception of a failed earlier task, if any. A task's own error goes before a ChordError."""
        try:
            failures, _ = self._read(self._poll_s)
        except (BackendUnavailable, TimeoutError):
            return  # the wait itself decides for how long an outage is tolerated
        _raise_own(failures)
        for meta in failures:
            throw(meta)

    def _read(self, timeout_s: float | None = None) -> tuple[list[ResultMeta], list[str]]:
        """Return the failures in workflow order, and the ids of the tasks that have not ended."""
        metas: dict[str, ResultMeta | None] = {
            leaf.id: leaf.known() for leaf in self._leaves if leaf.id not in self._succeeded
        }
        unknown = [task_id for task_id, meta in metas.items() if meta is None]
        records: dict[str, Record | None] = {}
        if unknown:
            records.update(zip(unknown, self._app._celeriac.result_consumer.read_many(unknown, timeout_s), strict=True))

        failures: list[ResultMeta] = []
        missing: list[str] = []
        for task_id, meta in metas.items():
            record = records.get(task_id)
            if meta is not None:
                if meta.status in states.PROPAGATE_STATES:
                    failures.append(meta)
            elif record is None or record.state not in states.READY_STATES:
                missing.append(task_id)
            elif record.state == states.SUCCESS:
                self._succeeded.add(task_id)
            else:
                failures.append(self._app._celeriac.decode_result(record))
        return failures, missing


def _raise_own(failures: Iterable[ResultMeta]) -> None:
    """Raise the first failure that is a task's own. A ChordError only passes on the failure of an earlier task."""
    for meta in failures:
        if not isinstance(meta.result, ChordError):
            throw(meta)


def watch_header(result: ResultBase) -> HeaderWatch | None:
    """Return a watch for the result, or None if no group comes before it."""
    # The leaves of a group are its members, whereas the result of a single task is its own only leaf.
    is_behind_group = any(parent.leaves() != [parent] for parent in result.parents())
    return HeaderWatch(result) if is_behind_group else None
