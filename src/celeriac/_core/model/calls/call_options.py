"""The options of a call as types, so that editors complete them and type checkers reject a wrong name or value.

At run time, `celeriac._core.rules.options` validates them, and any other name becomes a property of the message.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, TypedDict
from uuid import UUID

from celeriac._core.model.message import Priority
from celeriac._core.model.stores.entities import Exchange, Queue


class _CommonOptions(TypedDict, total=False):
    """The options that no method has as a parameter of its own."""

    expires: float | datetime | timedelta | None
    time_limit: float | None
    soft_time_limit: float | None

    queue: str | Queue | None
    exchange: str | Exchange | None
    exchange_type: str | None
    routing_key: str | None
    priority: Priority
    fair_key: object
    order_key: object

    serializer: str | None
    compression: str | None
    headers: Mapping[str, Any] | None
    argsrepr: str | None
    kwargsrepr: str | None
    stamped_headers: Sequence[str] | None
    delivery_mode: int | str | None
    mandatory: bool | None
    correlation_id: str | None
    message_id: str | None
    user_id: str | None
    MessageGroupId: str
    MessageDeduplicationId: str

    retry: bool | None
    retry_policy: Mapping[str, Any] | None
    confirm_publish: bool | None
    transaction: object
    connection: Any

    ignore_result: bool | None
    reply_to: str | None
    add_to_parent: bool
    root_id: str | None
    parent_id: str | None
    group_id: str | None
    group_index: int | None
    chain: Any
    chord: Any
    retries: int | None


class ApplyOptions(_CommonOptions, total=False):
    """The keyword-only options of `Task.apply_async`."""

    countdown: float | None
    eta: datetime | None


class ManyOptions(ApplyOptions, total=False):
    """The options of `Task.delay_many`."""

    producer: Any
    link: Any
    link_error: Any
    shadow: str | None


class RetryOptions(_CommonOptions, total=False):
    """The keyword-only options of `Task.retry`."""

    task_id: str | UUID | None
    producer: Any
    link: Any
    link_error: Any
    shadow: str | None


class CallOptions(ApplyOptions, RetryOptions, total=False):
    """All options of a call. `Task.apply_async` describes them."""
