"""The rule for which tasks send their calls by filling in a `MessageTemplate`.

For most tasks, none of the steps of `celeriac._client.calls.make_call` changes a call without options. Its message then
differs from that of any other call only in the id and the arguments. `celeriac._client.options` decides that once for
each task, and `celeriac.app.sending.publish_plain` sends such calls, for ``delay()`` and for ``delay_many()``.

With lanes or limits, the same holds among the calls that have equal keys. ``delay_many()`` makes a template for each.

The rule consists of allow-lists. A task that uses a newly added option therefore takes the full path until someone
adds that option here.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from celeriac._client.lanes import with_lane
from celeriac._client.protocols import AppLike
from celeriac._client.resolved import ResolvedOptions
from celeriac._core.limits.keys import argument_values
from celeriac._core.model.calls.call import Call
from celeriac._core.model.calls.policy import TaskPolicy
from celeriac._core.model.errors import EncodeError
from celeriac._core.model.marks.internal_tasks import INTERNAL_TASKS
from celeriac._core.rules.prepare import prepare
from celeriac._core.wire.serialization.serializers import JSON
from celeriac._core.wire.template import MessageTemplate

_CONSTANT_OPTIONS = frozenset(
    {"serializer", "queue", "exchange", "routing_key", "delivery_mode", "priority", "time_limit", "soft_time_limit"}
)
"""The default options of a call that have the same effect on every message."""
_FOR_WORKERS = frozenset(
    {
        "name",
        "time_limit_s",
        "soft_time_limit_s",
        "acks_late",
        "acks_on_failure",
        "acks_on_timeout",
        "reject_on_worker_lost",
        "ignore_result",
        "track_started",
        "store_errors_even_if_ignored",
        "pool",
        "send_events",
        "batch",
        "keep_failures",
        "is_atomic",
        "stats_by",
        "memory_limit_bytes",
    }
)
"""The fields of `TaskPolicy` that add nothing to a message. Any other must have its default, or be in `_BY_KEY`."""

_BY_KEY = frozenset({"lane", "limits"})
"""The fields of `TaskPolicy` whose effect on a message depends only on the call's key arguments."""
_KEY_TYPES = frozenset({str, int, type(None)})
"""The types whose equal values are sure to be the same key."""
_KEYS_MAX = 1000
"""The most templates that are kept for one ``delay_many()``. Keys such as an order's id never return."""

_other_options = attrgetter(*(name for name in TaskPolicy.__struct_fields__ if name not in _FOR_WORKERS | _BY_KEY))
_DEFAULTS = _other_options(TaskPolicy(""))


def with_template(resolved: ResolvedOptions) -> ResolvedOptions:
    """Return a task's options with `template` or `has_keyed_templates`, unless each call has to pass `make_call`."""
    defaults = resolved.send
    policy = resolved.policy
    has_allowed_options = _CONSTANT_OPTIONS.issuperset(defaults.options) and _other_options(policy) == _DEFAULTS
    has_usual_format = resolved.serializer is JSON and resolved.protocol == 2 and defaults.task not in INTERNAL_TASKS
    reads_arguments = resolved.models is not None or resolved.check_positions or not defaults.router.is_static
    if not has_allowed_options or not has_usual_format or reads_arguments:
        return resolved

    try:
        call = _sample_call(resolved, (), {})
        template = MessageTemplate(call, allows_stubs=resolved.allows_stubs)
    except (TypeError, ValueError, EncodeError):  # `make_call` raises it, unless a call's own option replaces the value
        return resolved

    if call.queue == defaults.router.undeclared_default:
        return resolved
    if policy.lane is not None or policy.limits is not None:
        return replace(resolved, has_keyed_templates=True)
    return replace(resolved, template=template)


class KeyedTemplates:
    """The templates for the calls of one ``delay_many()`` of a task that `has_keyed_templates`, one for each key.

    They are not kept longer, because the lane of a key also depends on a secret in the state store.
    """

    def __init__(self, app: AppLike, resolved: ResolvedOptions) -> None:
        self._app = app
        self._resolved = resolved
        self._key_arguments = resolved.policy.key_arguments
        self._by_key: dict[tuple[Any, ...], MessageTemplate] = {}

    def find(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> MessageTemplate | None:
        """Return the template for a call, or None if it has to pass `make_call`. Raises as `with_lane` does."""
        key = tuple(argument_values(self._key_arguments, args, kwargs))
        if not _KEY_TYPES.issuperset(map(type, key)):
            return None

        template = self._by_key.get(key)
        if template is None and len(self._by_key) < _KEYS_MAX:
            resolved = self._resolved
            call = with_lane(self._app, resolved.policy, _sample_call(resolved, args, kwargs), {}, is_sent=True)
            template = self._by_key[key] = MessageTemplate(call, allows_stubs=resolved.allows_stubs)
        return template


def _sample_call(resolved: ResolvedOptions, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
    """Return a call without options, from outside a task. Its id is empty."""
    return prepare(resolved.send, args, kwargs, {}, parent=None, now=0.0, new_id=str)
