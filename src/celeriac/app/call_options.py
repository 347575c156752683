"""Typed signatures that list the options of a call for type checkers and editors.

At run time any option name is accepted, and `celeriac.core.options` validates it.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar
from uuid import UUID

from celeriac.model.entities import Exchange, Queue
from celeriac.model.message import Priority

if TYPE_CHECKING:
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
    *,
    countdown: float | None = None,
    eta: datetime | None = None,
    expires: float | datetime | timedelta | None = None,
    priority: Priority = None,
    queue: str | Queue | None = None,
    exchange: str | Exchange | None = None,
    exchange_type: str | None = None,
    routing_key: str | None = None,
    delivery_mode: int | str | None = None,
    serializer: str | None = None,
    compression: str | None = None,
    headers: Mapping[str, Any] | None = None,
    ignore_result: bool | None = None,
    time_limit: float | None = None,
    soft_time_limit: float | None = None,
    retry: bool | None = None,
    retry_policy: Mapping[str, Any] | None = None,
    transaction: object = None,
    fair_key: object = None,
    order_key: object = None,
    argsrepr: str | None = None,
    kwargsrepr: str | None = None,
    reply_to: str | None = None,
    root_id: str | None = None,
    parent_id: str | None = None,
    group_id: str | None = None,
    add_to_parent: bool = True,
    **properties: Any,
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
    *,
    countdown: float | None = None,
    eta: datetime | None = None,
    expires: float | datetime | timedelta | None = None,
    priority: Priority = None,
    queue: str | Queue | None = None,
    exchange: str | Exchange | None = None,
    exchange_type: str | None = None,
    routing_key: str | None = None,
    delivery_mode: int | str | None = None,
    serializer: str | None = None,
    compression: str | None = None,
    headers: Mapping[str, Any] | None = None,
    ignore_result: bool | None = None,
    time_limit: float | None = None,
    soft_time_limit: float | None = None,
    retry: bool | None = None,
    retry_policy: Mapping[str, Any] | None = None,
    transaction: object = None,
    fair_key: object = None,
    order_key: object = None,
    argsrepr: str | None = None,
    kwargsrepr: str | None = None,
    reply_to: str | None = None,
    root_id: str | None = None,
    parent_id: str | None = None,
    group_id: str | None = None,
    add_to_parent: bool = True,
    **properties: Any,
) -> Coroutine[Any, Any, AsyncResult[R]]:
    """Declare the signature of `Task.aapply_async`."""
    raise NotImplementedError
