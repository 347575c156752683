"""Typed signatures that list the options of a call for type checkers and editors.

At run time any option name is accepted, and `celeriac._core.rules.options` validates it.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar
from uuid import UUID

from celeriac._core.model.calls.call_options import ApplyOptions

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from celeriac.app.task import TaskBase
    from celeriac.result import AsyncResult

R = TypeVar("R")
T = TypeVar("T")
S = ParamSpec("S")


def typed_as(signature: Callable[S, T]) -> Callable[[Callable[..., T]], Callable[S, T]]:
    """Return a decorator that gives a function the static type of `signature` without changing it."""
    del signature  # only its type is needed

    def decorate(function: Callable[..., T]) -> Callable[S, T]:
        return function

    return decorate


def apply_async_signature(
    self: TaskBase[Any, Any, R],
    args: Sequence[Any] | None = None,
    kwargs: Mapping[str, Any] | None = None,
    task_id: str | UUID | None = None,
    producer: Any = None,
    link: Any = None,
    link_error: Any = None,
    shadow: str | None = None,
    **options: Unpack[ApplyOptions],
) -> AsyncResult[R]:
    """Declare the signature of `Task.apply_async`."""
    raise NotImplementedError


def aapply_async_signature(
    self: TaskBase[Any, Any, R],
    args: Sequence[Any] | None = None,
    kwargs: Mapping[str, Any] | None = None,
    task_id: str | UUID | None = None,
    producer: Any = None,
    link: Any = None,
    link_error: Any = None,
    shadow: str | None = None,
    **options: Unpack[ApplyOptions],
) -> Coroutine[Any, Any, AsyncResult[R]]:
    """Declare the signature of `Task.aapply_async`."""
    raise NotImplementedError


def on_commit_signature(
    self: TaskBase[Any, Any, Any],
    args: Sequence[Any] | None = None,
    kwargs: Mapping[str, Any] | None = None,
    task_id: str | UUID | None = None,
    producer: Any = None,
    link: Any = None,
    link_error: Any = None,
    shadow: str | None = None,
    **options: Unpack[ApplyOptions],
) -> None:
    """Declare the signature of `Task.apply_async_on_commit`."""
    raise NotImplementedError
