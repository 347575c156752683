"""Restoring the messages that Celery's workers have left in the unacked registry.

A Celery worker has no lease. Its claim is overdue, and counts as abandoned, once it is older than the visibility
timeout. The janitor restores such claims by Celery's procedure: under Celery's mutex, each message goes to the front of
its list, marked as redelivered. A message that no queue is bound to receive becomes a dead letter, where Celery would
drop it. So does an entry of the registry that is no message.
"""

from __future__ import annotations

import hashlib
import json
import secrets
import time
from typing import Any, NamedTuple

from celeriac._core.model.errors import BrokerRejected
from celeriac._core.wire.envelope import list_level
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.exchanges import RedisBindings
from celeriac.adapters.redis.keys import RedisKeys

_MUTEX_MS = 30_000
"""Lifetime of the mutex, which is the delay if a janitor dies holding it. Each restore checks that it is still held."""
_CLAIMS_PER_BATCH = 100
_MARK_LENGTH = 5
_UNREADABLE = "unreadable"


class _Destination(NamedTuple):
    """The lists to which a message is restored, or the dead letter that it becomes if there are none."""

    lists: list[str]
    raw: bytes
    level: int = 0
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
        keys = self._keys
        shared = self._shared
        token = secrets.token_hex(16)
        names = [keys.own_prefix, keys.unacked_mutex, keys.unacked, keys.unacked_index]
        has_mutex, *response = shared.eval(
            script("list_overdue"), names, [token, _MUTEX_MS, self._visibility_s, _CLAIMS_PER_BATCH]
        )
        if not has_mutex:
            return 0

        count = 0
        bindings = RedisBindings(shared, keys)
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
                        destination.level,
                        destination.id,
                        destination.task,
                        destination.reason,
                    ],
                )
                if time.monotonic() > ends_at:
                    break
        finally:
            shared.eval(script("delete_if_equal"), [keys.unacked_mutex], [token])
        return count

    def _destination(self, value: bytes, bindings: RedisBindings) -> _Destination:
        """Return the destination of a registry entry."""
        try:
            envelope, exchange, key = json.loads(value)
            level = _level(envelope, self._keys)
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

        exchange = _text(exchange)
        key = _text(key)
        queues = bindings.queues_of(exchange, key)
        if queues:
            return _Destination([self._keys.list_of(queue, level) for queue in queues], raw)

        headers = envelope["headers"]
        return _Destination(
            [],
            raw,
            level,
            key or exchange,
            _text(headers.get("id") or envelope["properties"].get("correlation_id")),
            _text(headers.get("task")),
            f"exchange {exchange!r} has no queue for the routing key {key!r}; if revived, the message goes to this dead letter's queue",
        )


def _text(value: object) -> str:
    """Convert a value to text that is valid UTF-8. None becomes the empty string."""
    return "" if value is None else str(value).encode("utf-8", "replace").decode()


def _level(envelope: dict[str, Any], keys: RedisKeys) -> int:
    """Return the level of a message, clamping its priority to the range 0 to 9."""
    number = envelope["properties"].get("priority")
    if not isinstance(number, int):
        return keys.levels[0]
    try:
        return list_level(min(max(number, 0), 9), keys.levels)
    except BrokerRejected:
        return keys.levels[0]


def _redelivered(envelope: dict[str, Any]) -> bytes:
    """Mark the envelope as redelivered, increment its delivery count and encode it."""
    headers = envelope["headers"]
    properties = envelope["properties"]
    headers["redelivered"] = True
    properties["delivery_info"]["redelivered"] = True
    # The mark of a new message is ``[1, null, 0, 0, 0]``. Its third element counts the deliveries.
    mark = envelope.get("celeriac")
    if isinstance(mark, list) and len(mark) == _MARK_LENGTH and isinstance(mark[2], int):
        mark[2] += 1
    return json.dumps(envelope).encode()
