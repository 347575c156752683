"""Conversion of queue depths, messages and dead letters to plain data for ``--json``."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from msgspec.structs import asdict

from celeriac._core.model.times.iso import moment_at
from celeriac._core.runtime.plain_text import escape_controls

if TYPE_CHECKING:
    from celeriac.operations import DeadTask, FailureGroup, QueueKey, QueueStats, WaitingTask


def dump(value: Any, *, indent: int | None = 2) -> str:
    """Format a value as one document of standard JSON (RFC 8259): NaN and infinity as null, other objects by `repr`."""
    plain = json.loads(json.dumps(value, default=repr), parse_constant=lambda _name: None)
    return escape_controls(json.dumps(plain, ensure_ascii=False, indent=indent), keeps_lines=True)


def queue_to_dict(stats: QueueStats) -> dict[str, Any]:
    """Return the counts, the age and the rates of a queue as a dict."""
    depth = stats.depth
    figures = {name: getattr(stats, name) for name in stats.__struct_fields__ if name != "depth"}
    rounded = {name: round(value, 3) if isinstance(value, float) else value for name, value in figures.items()}
    return {
        "queue": depth.queue,
        "ready": depth.ready,
        "blocked": depth.blocked,
        "delayed": depth.delayed,
        "timers": depth.timers,
        "running": depth.running,
        "dead": depth.dead,
        "parked": depth.parked,
        "failed": depth.failed,
        "paused": depth.paused,
        "is_estimate": depth.is_estimate,
        **rounded,
    }


def message_to_dict(one: WaitingTask) -> dict[str, Any]:
    """Return a queued message as a dict."""
    return {
        "id": one.message.id,
        "task": one.message.task,
        "arguments": one.message.arguments,
        "state": "running" if one.state == "claimed" else one.state,
        "sent": format_time(one.sent_at),
        "due": format_time(one.due_at),
        "priority": one.message.priority,
        "attempt": one.attempt,
        "crashes": one.crashes,
        "is_revoked": one.is_revoked,
    }


def key_to_dict(key: QueueKey) -> dict[str, Any]:
    """Return a key as a dict."""
    return {**asdict(key), "first": key.first and message_to_dict(key.first)}


def failure_group_to_dict(group: FailureGroup) -> dict[str, Any]:
    """Return a group of failures as a dict."""
    return {
        "group": group.id,
        "task": group.task,
        "error": group.error.exception,
        "line": group.error.line,
        "called_task": None if group.error.origin is None else group.error.origin.task,
        "count": group.count,
        "first": format_time(group.first_at),
        "last": format_time(group.last_at),
        "example": {"id": group.example_id, "text": group.error.text, "worker": group.error.worker},
        "failed": group.failed,
        "parked": group.parked,
        "mixed": group.is_mixed,
    }


def dead_letter_to_dict(dead_letter: DeadTask) -> dict[str, Any]:
    """Return a dead letter as a dict."""
    return {
        "id": dead_letter.message.id,
        "task": dead_letter.message.task,
        "arguments": dead_letter.message.arguments,
        "queue": dead_letter.message.queue,
        "reason": dead_letter.reason,
        "buried": format_time(dead_letter.buried_at),
        "crashes": dead_letter.crashes,
        "parked": dead_letter.parked,
        "failed": dead_letter.failed,
        "worker": dead_letter.worker,
    }


def format_time(at: float | None) -> str | None:
    """Return a POSIX time as local ISO 8601 text, such as ``2030-01-31T09:00:00+01:00``."""
    return None if at is None else moment_at(at, None).isoformat(timespec="seconds")
