"""The effective options of a task, which `celeriac._client.options` computes from the task and the settings."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec import Struct

from celeriac._client.retry_policy import PublishRetries
from celeriac._core.model.policy import TaskPolicy
from celeriac._core.model.ports import Serializer
from celeriac._core.rules.prepare import SendDefaults
from celeriac._core.wire.arguments import TaskModels


class ResolvedOptions(Struct, frozen=True):
    """The effective options for sending and running one task."""

    version: int
    send: SendDefaults
    policy: TaskPolicy
    retries: PublishRetries
    serializer: Serializer
    """The serializer of a call without options."""
    models: TaskModels | None = None
    """Converts arguments to plain data, if the task's annotations have codecs."""
    by_name: bool = False
    """Whether the task is sent by name, in which case only the worker checks plain data against the annotations."""
    is_stamped: bool = False
    """Whether each call carries its time of sending, as those of durable, unique and debounced tasks do."""
    always_eager: bool = False
    check_positions: Callable[[Sequence[Any], Mapping[str, Any]], None] | None = None
    """Raises TypeError if the keys or models of a call cannot be found. None if they always can."""
    names_shadow: bool = False
    """Whether the task's class overrides `shadow_name`."""
    own_apply: bool = False
    """Whether it overrides `apply`."""
    own_apply_async: bool = False
    own_send_task: bool = False
    """Whether the app's class overrides `send_task`. Such overrides, like those of `apply_async`, add headers or take
    locks, so no call may bypass them.
    """
    trail: bool = True
    protocol: int = 2
    """The message protocol version."""
    from_settings: Mapping[str, Any] = {}
    """The values of the task attributes that are not set explicitly."""
