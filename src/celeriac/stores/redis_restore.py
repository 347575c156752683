"""Restoring of messages that Celery workers have held for longer than the visibility timeout.

This follows Celery's procedure: under its mutex, each message goes to the front of its list, marked as redelivered. A
message that no queue is bound to receive becomes a dead letter, where Celery would drop it.
"""

from __future__ import annotations

import hashlib
import json
import secrets
import time
from typing import Any, NamedTuple

from celeriac.model.errors import BrokerRejected
from celeriac.stores.redis_bindings import RedisBindings
from celeriac.stores.redis_keys import RedisKeys
from celeriac.stores.redis_line import SharedRedisConnection
from celeriac.stores.redis_scripts import script
from celeriac.wire.envelope import priority_step

_MUTEX_MS = 30_000
"""Lifetime of the mutex, which is the delay if a janitor dies holding it. Each restore checks that it is still held."""
_BATCH = 100
_MARK_LENGTH = 5
_UNREADABLE = "unreadable"


class _Destination(NamedTuple):
    """The lists to which a message is restored, or the dead letter that it becomes if there are none."""

    lists: list[str]
    raw: bytes
    step: int = 0
    queue: str = ""
    id: str = ""
    task: str = ""
    reason: str = ""


class Restorer:
    """Restores overdue claims in batches. Used by the janitor; not thread-safe.

    Args:
        visibility_s: Celery's ``visibility_timeout``.
    """

    def __init__(self, shared: SharedRedisConnection, keys: RedisKeys, visibility_s: float) -> None:
        self._shared = shared
        self._keys = keys
        self._visibility_s = visibility_s

    def restore(self, ends_at: float) -> int:
        """Restore one batch, stopping at `ends_at` (monotonic). Return the count, or 0 if the mutex is taken."""
        keys, shared = self._keys, self._shared
        token = secrets.token_hex(16)
        names = [keys.own_prefix, keys.unacked_mutex, keys.unacked, keys.unacked_index]
        held, *response = shared.eval(script("overdue"), names, [token, _MUTEX_MS, self._visibility_s, _BATCH])
        if not held:
            return 0
        count, bindings = 0, RedisBindings(shared, keys)
        try:
            # Each message is pushed to the front, so reverse order puts the oldest claim first.
            for tag, value in reversed(list(zip(response[::2], response[1::2], strict=True))):
                destination = self._destination(value, bindings)
                count += shared.eval(
                    script("restore"),
                    [*names, *destination.lists],
                    [
                        token,
                        tag,
                        value,
                        self._visibility_s,
                        destination.raw,
                        destination.queue,
                        destination.step,
                        destination.id,
                        destination.task,
                        destination.reason,
                    ],
                )
                if time.monotonic() > ends_at:
                    break
        finally:
            shared.eval(script("give_up"), [keys.unacked_mutex], [token])
        return count

    def _destination(self, value: bytes, bindings: RedisBindings) -> _Destination:
        """Return the destination of a registry entry."""
        try:
            envelope, exchange, key = json.loads(value)
            step = _step(envelope, self._keys)
            raw = _redelivered(envelope)
        except (ValueError, TypeError, LookupError, RecursionError, AttributeError) as exc:
            digest = hashlib.sha256(value).hexdigest()[:16]
            return _Destination(
                [],
                value,
                queue=_UNREADABLE,
                id=f"{_UNREADABLE}-{digest}",
                reason=f"an entry in the unacked registry is not a valid message: {exc}",
            )
        exchange, key = _text(exchange), _text(key)
        queues = bindings.queues_of(exchange, key)
        if queues:
            return _Destination([self._keys.list_of(queue, step) for queue in queues], raw)
        headers = envelope["headers"]
        return _Destination(
            [],
            raw,
            step,
            key or exchange,
            _text(headers.get("id") or envelope["properties"].get("correlation_id")),
            _text(headers.get("task")),
            f"exchange {exchange!r} has no queue for the routing key {key!r}; if revived, the message goes to this dead letter's queue",
        )


def _text(value: object) -> str:
    """Convert a value to text that is valid UTF-8. None becomes the empty string."""
    return "" if value is None else str(value).encode("utf-8", "replace").decode()


def _step(envelope: dict[str, Any], keys: RedisKeys) -> int:
    """Return the priority step of a message, clamping its priority to the range 0 to 9."""
    number = envelope["properties"].get("priority")
    if not isinstance(number, int):
        return keys.steps[0]
    try:
        return priority_step(min(max(number, 0), 9), keys.steps)
    except BrokerRejected:
        return keys.steps[0]


def _redelivered(envelope: dict[str, Any]) -> bytes:
    """Mark the envelope as redelivered, increment its delivery count and encode it."""
    headers, properties = envelope["headers"], envelope["properties"]
    headers["redelivered"] = True
    properties["delivery_info"]["redelivered"] = True
    mark = envelope.get("celeriac")
    if isinstance(mark, list) and len(mark) == _MARK_LENGTH and isinstance(mark[2], int):
        mark[2] += 1
    return json.dumps(envelope).encode()
