"""Helpers for integration tests that wait for running workers."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from kombu.utils.functional import retry_over_time

from celeriac import states
from celeriac.exceptions import TimeoutError  # noqa: A004 - Celery's public name
from celery.app.base import Celery

__all__ = ["Manager", "ManagerMixin", "Sentinel"]


class Sentinel(Exception):
    """The condition that a test waits for does not hold yet."""


class ManagerMixin:
    """Methods that wait for the workers of `app`. Intervals and timeouts are in seconds."""

    app: Celery

    def wait_for(
        self,
        fun: Callable[..., Any],
        catch: Any,
        desc: str = "thing",
        args: Sequence[Any] = (),
        kwargs: Any = None,
        errback: Callable[[BaseException, float, int], object] | None = None,
        max_retries: int | None = 10,
        interval_start: float = 0.1,
        interval_step: float = 0.5,
        interval_max: float = 5.0,
        **_: Any,
    ) -> Any:
        """Call `fun` until it stops raising `catch`, and return its result. After `max_retries`, the error propagates."""

        def next_interval_s(error: BaseException, _intervals: object, retries: int) -> float:
            interval_s = min(interval_start + retries * interval_step, interval_max)
            if errback is not None:
                errback(error, interval_s, retries)
            return interval_s

        return retry_over_time(fun, catch, args, kwargs, next_interval_s, max_retries)

    def retry_over_time(self, fun: Callable[..., Any], catch: Any, *args: Any, **policy: Any) -> Any:
        """Call `wait_for`, which differs only in having the parameter `desc`."""
        return self.wait_for(fun, catch, "thing", *args, **policy)

    def remark(self, s: str, sep: str = "-") -> None:
        """Print a line to ``stdout``, if the manager has one, else to standard output."""
        print(f"{sep}{s}", file=getattr(self, "stdout", None))

    def ensure_not_for_a_while(self, fun: Callable[..., Any], catch: Any, desc: str = "thing", **policy: Any) -> None:
        """Raise AssertionError unless `fun` raises `catch` in every attempt."""
        try:
            self.wait_for(fun, catch, desc, **{"max_retries": 20, "interval_step": 0.02, **policy})
        except catch:
            return
        raise AssertionError(f"{desc} happened, but should not have")

    def true_or_raise(self, fun: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Return the result of `fun`, or raise `Sentinel` if it is false."""
        result = fun(*args, **kwargs)
        if not result:
            raise Sentinel
        return result

    def join(self, r: Any, propagate: bool = False, max_retries: int | None = 10, **options: Any) -> Any:
        """Return the values of a result or result set. Raises AssertionError after `max_retries` timeouts."""
        results = r if isinstance(r, self.app.ResultSet) else self.app.ResultSet([r])
        for _ in range(max_retries) if max_retries else itertools.count():
            try:
                return results.get(propagate=propagate, **options)
            except TimeoutError:
                continue
        raise AssertionError(f"no result for {', '.join(self.missing_results(results))}")

    def missing_results(self, r: Any) -> list[str]:
        """Return the ids of the members of a result set that have not finished."""
        return [result.id for result in r if not result.ready()]

    def inspect(self, timeout: float = 3.0) -> Any:
        """Return ``app.control.inspect``."""
        return self.app.control.inspect(timeout=timeout)

    def query_tasks(self, ids: Sequence[str], timeout: float = 0.5) -> Iterator[tuple[str, Any]]:
        """Yield each worker's name and its reply to ``query_task``."""
        yield from (self.inspect(timeout).query_task(*ids) or {}).items()

    def query_task_states(self, ids: Sequence[str], timeout: float = 0.5) -> dict[str, set[str]]:
        """Return the ids by the state that workers report, such as ``active`` or ``reserved``."""
        found: dict[str, set[str]] = {}
        for _, reply in self.query_tasks(ids, timeout):
            for task_id, (state, _info) in reply.items():
                found.setdefault(state, set()).add(task_id)
        return found

    def is_accepted(self, ids: Sequence[str], **options: Any) -> bool:
        """Return whether all these tasks are running."""
        return set(ids) <= self.query_task_states(ids, **options).get("active", set())

    def is_received(self, ids: Sequence[str], **options: Any) -> bool:
        """Return whether workers hold all these tasks."""
        return set(ids) <= set().union(*self.query_task_states(ids, **options).values())

    @staticmethod
    def is_result_task_in_progress(results: Sequence[Any], **_: Any) -> bool:
        """Return whether all these results are STARTED or SUCCESS."""
        return all(result.state in {states.STARTED, states.SUCCESS} for result in results)

    def assert_task_worker_state(self, fun: Callable[..., Any], ids: Any, interval: float = 0.5, **policy: Any) -> Any:
        """Wait until ``fun(ids)`` is true. Raises `Sentinel` when the retries of `wait_for` run out."""
        return self.wait_for(lambda: self.true_or_raise(fun, ids, timeout=interval), Sentinel, **policy)

    assert_task_state_from_result = assert_task_worker_state

    def assert_accepted(self, ids: Sequence[str], interval: float = 0.5, **policy: Any) -> Any:
        """Wait for `is_accepted`."""
        return self.assert_task_worker_state(self.is_accepted, ids, interval, **policy)

    def assert_received(self, ids: Sequence[str], interval: float = 0.5, **policy: Any) -> Any:
        """Wait for `is_received`."""
        return self.assert_task_worker_state(self.is_received, ids, interval, **policy)

    def assert_result_tasks_in_progress_or_completed(self, async_results: Sequence[Any], **policy: Any) -> Any:
        """Wait for `is_result_task_in_progress`."""
        return self.assert_task_worker_state(self.is_result_task_in_progress, async_results, **policy)

    def wait_until_idle(self) -> None:
        """Delete the waiting messages, and wait until no worker runs a task."""
        self.app.control.purge()
        while any((self.inspect(1.0).active() or {}).values()):
            time.sleep(0.1)


class Manager(ManagerMixin):
    """The helpers of `ManagerMixin` for one app."""

    def __init__(self, app: Celery, **_: Any) -> None:
        self.app = app
