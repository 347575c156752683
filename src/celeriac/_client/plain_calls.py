"""The rule for which tasks send their calls by filling in a `MessageTemplate`.

For most tasks, none of the steps of `celeriac._client.calls.make_call` changes a call without options. Its message then
differs from that of any other call only in the id and the arguments. `celeriac._client.options` decides that once for
each task, and `celeriac.app.sending.publish_plain` sends such calls, for ``delay()`` and for ``delay_many()``.

The rule consists of allow-lists. A task that uses a newly added option therefore takes the full path until someone
adds that option here.
"""

from __future__ import annotations

from operator import attrgetter

from celeriac._client.resolved import ResolvedOptions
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
"""The fields of `TaskPolicy` that add nothing to a message. Any other must have its default."""

_other_options = attrgetter(*(name for name in TaskPolicy.__struct_fields__ if name not in _FOR_WORKERS))
_DEFAULTS = _other_options(TaskPolicy(""))


def message_template(resolved: ResolvedOptions) -> MessageTemplate | None:
    """Return the template for a task's calls without options, or None if each has to pass `make_call`."""
    defaults = resolved.send
    has_allowed_options = (
        _CONSTANT_OPTIONS.issuperset(defaults.options) and _other_options(resolved.policy) == _DEFAULTS
    )
    has_usual_format = resolved.serializer is JSON and resolved.protocol == 2 and defaults.task not in INTERNAL_TASKS
    reads_arguments = resolved.models is not None or resolved.check_positions or not defaults.router.is_static
    if not has_allowed_options or not has_usual_format or reads_arguments:
        return None

    try:
        call = prepare(defaults, (), {}, {}, parent=None, now=0.0, new_id=str)
        template = MessageTemplate(call, allows_stubs=resolved.allows_stubs)
    except (TypeError, ValueError, EncodeError):  # `make_call` raises it, unless a call's own option replaces the value
        return None
    return None if call.queue == defaults.router.undeclared_default else template
