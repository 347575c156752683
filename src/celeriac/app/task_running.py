"""The methods used while a task runs: executing the body, retrying and updating the state."""

# pyright: reportImportCycles=false

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextvars import Token
from datetime import datetime
from types import CoroutineType
from typing import TYPE_CHECKING, Any, cast

from celeriac.app.retry import collect_retry, raise_original
from celeriac.app.task_base import BoundTask
from celeriac.client.blobs import make_blobs
from celeriac.client.options import make_task_policy
from celeriac.core.retry import Attempt, Backoff, GiveUp, automatic_delay_s, decide_retry, retries_automatically
from celeriac.model.blobs import LargeBodies
from celeriac.model.context import Context, Run, enter_run, leave_run
from celeriac.model.errors import Retry
from celeriac.model.policy import TaskPolicy

if TYPE_CHECKING:
    from celeriac.app.task import Task


class RunningTask(BoundTask):
    """The task methods that the worker and the task's own code use."""

    @property
    def policy(self) -> TaskPolicy:
        """The worker's policy for this task.

        It does not resolve the sending options, so a child process that only runs tasks loads neither broker nor
        backend.
        """
        known, version = self._policy, self.app.conf.version
        if known is None or known[0] != version:
            self.annotate()
            known = (version, make_task_policy(cast("Task[Any, Any]", self), self.app))
            object.__setattr__(self, "_policy", known)
        return known[1]

    def large_bodies(self) -> LargeBodies:
        """Return the app's blob storage, with which the worker offloads and restores large bodies."""
        return self.app.conf.derived(make_blobs)

    def perform(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run the body with automatic retries applied. A coroutine function's coroutine is returned unawaited."""
        if not self._autoretry_for:
            return self._body(*args, **kwargs)
        try:
            value = self._body(*args, **kwargs)
        except self._autoretry_for as exc:
            again = self._retry_automatically(exc)
            if again is exc:
                raise
            raise again from exc
        return self._awaited(value) if type(value) is CoroutineType else value

    async def _awaited(self, coroutine: CoroutineType[Any, Any, Any]) -> Any:
        try:
            return await coroutine
        except self._autoretry_for as exc:
            again = self._retry_automatically(exc)
            if again is exc:
                raise
            raise again from exc

    def _retry_automatically(self, error: BaseException) -> BaseException:
        """Return the Retry to raise for `error`, or `error` itself. Raises like `retry` when no retries are left."""
        if not retries_automatically(error, self._autoretry_for, self._dont_autoretry_for):
            return error
        import random  # imported lazily: rarely needed

        options = dict(self.retry_kwargs or {})
        factor = 1.0 if self.retry_backoff is True else float(self.retry_backoff) or None
        backoff = Backoff(
            factor,
            self.retry_backoff_max,
            self.retry_jitter,
            options.get("countdown"),
            self.default_retry_delay,
        )
        request = self.request
        if "eta" not in options:
            options["countdown"] = automatic_delay_s(backoff, request.retries, random.random())
        asked = request.get("_max_retries")
        if asked is not None:
            options["max_retries"] = asked
        return self.retry(exc=error, throw=False, **options)

    def retry(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        exc: BaseException | None = None,
        throw: bool = True,
        eta: datetime | None = None,
        countdown: float | None = None,
        max_retries: int | None = None,
        **options: Any,
    ) -> Retry:
        """Run this task again later with the same id.

        The retry is committed together with the outcome of this run. If the task was called directly as a function, it
        is not retried and the original exception is raised.

        Args:
            args: Positional arguments for the retry. Defaults to the current ones.
            kwargs: Keyword arguments for the retry. Defaults to the current ones.
            exc: The cause. It is stored with the RETRY state, and raised when no retries are left.
            throw: Whether to raise Retry. If False, Retry is returned and this run ends with its own outcome.
            eta: The time of the retry. Takes precedence over `countdown`.
            countdown: Seconds until the retry. Defaults to `default_retry_delay`.
            max_retries: Overrides the task's `max_retries`.
            **options: The options of `apply_async`.

        Returns:
            The Retry exception, if `throw` is False.

        Raises:
            Retry: To end this run, if `throw` is True.
            MaxRetriesExceededError: No retries are left and `exc` was not given.
            Reject: The options or arguments are invalid.
        """
        request = self.request
        current = sys.exc_info()[1]
        if request.called_directly:
            raise_original(exc, current)
        if max_retries is not None:
            request.update(_max_retries=max_retries)
        decision = decide_retry(
            Attempt(
                self.name,
                request.id,
                request.retries,
                self.max_retries if max_retries is None else max_retries,
                request.args,
                request.kwargs,
                current,
            ),
            exc,
            countdown_s=countdown,
            eta=eta,
            default_delay_s=self.default_retry_delay,
        )
        if isinstance(decision, GiveUp):
            raise decision.error from decision.cause
        when = {"eta": decision.eta} if decision.eta is not None else {"countdown": decision.delay_s}
        collect_retry(cast("Task[Any, Any]", self), args, kwargs, {**options, **when}, exc or current)
        again = Retry(exc=exc if exc is not None else current, when=decision.when, is_eager=request.is_eager)
        if throw:
            raise again
        return again

    def update_state(
        self, task_id: str | None = None, state: str | None = None, meta: Any = None, **kwargs: Any
    ) -> None:
        """Store a custom state, such as progress, for clients that watch the result.

        The state is overwritten when the task ends. Nothing is stored if results are disabled.

        Args:
            task_id: The task to update. Defaults to the running task.
            state: The state's name, by convention in uppercase. Defaults to ``"PROGRESS"``.
            meta: Serializable data to store with the state.
            **kwargs: ``traceback`` is stored with the state; other names are ignored.

        Raises:
            BackendUnavailable: The result backend cannot be reached.
            EncodeError: `meta` cannot be serialized.
            RuntimeError: No `task_id` was given outside a running task.
        """
        request = self.request
        target = task_id or request.id
        if target is None:
            raise RuntimeError(f"{self.name}: update_state() needs a task_id outside of a run")
        self.app.backend.store_result(
            target, meta, state or "PROGRESS", kwargs.get("traceback"), request if target == request.id else None
        )

    def send_event(self, type_: str, retry: bool = True, retry_policy: Any = None, **fields: Any) -> None:
        """Send a custom monitoring event for this run. If the broker cannot take it, it is logged and dropped.

        Args:
            type_: The event type, such as ``task-progress``.
            retry: Ignored; accepted for compatibility with Celery.
            retry_policy: Ignored; accepted for compatibility with Celery.
            **fields: The event's fields.

        Raises:
            EncodeError: A field cannot be serialized.
        """
        from celeriac.app.events import send_from_task  # imported lazily: rarely needed

        request = self.request
        send_from_task(self.app, type_, request.hostname, {"uuid": request.id, **fields})

    def push_request(self, *args: Any, **kwargs: Any) -> None:
        """Make a request with the given fields current, for tests. Undo it with `pop_request`."""
        kwargs.setdefault("called_directly", True)
        token = enter_run(Run(cast("Task[Any, Any]", self), Context(*args, **kwargs)))
        self.__dict__.setdefault("_pushed", []).append(token)

    def pop_request(self) -> None:
        """Undo the last `push_request`."""
        token: Token[Run | None] = self.__dict__["_pushed"].pop()
        leave_run(token)

    def add_trail(self, result: Any) -> Any:
        """Record a result as a child of this run if `trail` is on, and return it."""
        if self.trail:
            self.request.children.append(result)
        return result
