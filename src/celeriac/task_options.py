"""The options and hooks of a task, with Celery's names."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from celeriac.model.errors import MaxRetriesExceededError, OperationalError

HOOKS = ("before_start", "on_success", "on_failure", "on_retry", "after_return")
"""The methods that the worker calls before and after a task's body."""


class TaskOptions:
    """The options and hooks of a task.

    Set options as class attributes or pass them to the decorator. Options declared without a value default to a setting
    (see `celeriac.settled.FROM_SETTINGS`). Hooks do nothing unless a subclass overrides them.
    """

    abstract: ClassVar[bool] = False

    max_retries: int | None = 3
    """The maximum number of retries, or None for no limit."""
    default_retry_delay: float = 180
    """Seconds before a retry that specifies neither `countdown` nor `eta`."""
    autoretry_for: Sequence[type[BaseException]] = ()
    """Exceptions that retry the task automatically."""
    dont_autoretry_for: Sequence[type[BaseException]] = ()
    """Exceptions excluded from `autoretry_for`."""
    retry_kwargs: Mapping[str, Any] | None = None
    """Arguments passed to `retry` for automatic retries."""
    retry_backoff: bool | float = False
    """The first delay in seconds of exponential backoff for automatic retries. True means 1; False disables it."""
    retry_backoff_max: float = 600
    """The longest backoff delay in seconds."""
    retry_jitter: bool = True
    """Whether to randomize backoff delays."""
    throws: tuple[type[BaseException], ...] = ()
    """Expected exceptions. They are logged without a traceback; the state is still FAILURE."""
    typing: bool | None = None
    """Whether to check arguments against the signature before sending. None uses the app's `strict_typing`."""
    resultrepr_maxsize: int = 1024
    trail: bool = True
    send_events: bool = True
    time_limit: float | None = None
    soft_time_limit: float | None = None
    expires: float | None = None
    queue: str | None = None
    pool: str | None = None
    """The pool that runs the task: "prefork", "threads" or "asyncio".

    None selects asyncio for a coroutine function and the worker's default pool otherwise. A worker that lacks the pool
    uses its default pool.
    """

    serializer: str
    compression: str | None
    rate_limit: str | float | None
    priority: int | str | None
    ignore_result: bool
    track_started: bool | None
    acks_late: bool | None
    acks_on_failure: bool | None
    acks_on_timeout: bool | None
    reject_on_worker_lost: bool | None
    store_eager_result: bool
    store_errors_even_if_ignored: bool

    MaxRetriesExceededError = MaxRetriesExceededError
    OperationalError = OperationalError

    def before_start(self, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Called in the worker before the body runs. An exception raised here fails the task.

        Args:
            task_id: The task's id.
            args: The task's positional arguments.
            kwargs: The task's keyword arguments.
        """

    def on_success(self, retval: Any, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Called in the worker after the task succeeds.

        Args:
            retval: The task's return value.
            task_id: The task's id.
            args: The task's positional arguments.
            kwargs: The task's keyword arguments.
        """

    def on_failure(
        self, exc: BaseException, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any], einfo: Any
    ) -> None:
        """Called in a worker after the task fails, including when the process that ran it died.

        Args:
            exc: The exception that failed the task.
            task_id: The task's id.
            args: The task's positional arguments.
            kwargs: The task's keyword arguments.
            einfo: The exception with its traceback.
        """

    def on_retry(
        self, exc: BaseException, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any], einfo: Any
    ) -> None:
        """Called in the worker when the task is going to be retried.

        Args:
            exc: The exception that caused the retry.
            task_id: The task's id.
            args: The task's positional arguments.
            kwargs: The task's keyword arguments.
            einfo: The exception with its traceback.
        """

    def after_return(
        self, status: str, retval: Any, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any], einfo: Any
    ) -> None:
        """Called in the worker after the other hooks, when the task has succeeded or failed.

        Args:
            status: The final state, SUCCESS or FAILURE.
            retval: The return value or the exception.
            task_id: The task's id.
            args: The task's positional arguments.
            kwargs: The task's keyword arguments.
            einfo: The exception with its traceback, or None after a success.
        """

    def shadow_name(self, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]) -> str | None:
        """Return the name to show for a call in logs and monitors, or None to use the task's name.

        Args:
            args: The call's positional arguments.
            kwargs: The call's keyword arguments.
            options: The call's options.
        """
        return None
