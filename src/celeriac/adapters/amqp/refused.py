"""The count of the due tasks that a bounded queue has refused.

When a delayed task is due, it passes the due queue of its task queue (`delays.py`). If the task queue is full and
refuses it, the task waits in that due queue. The server tries again only after minutes, even if the task queue has long
been empty. AMQP reports a due queue as empty meanwhile, so the count comes from the state store (docs/design/rabbitmq.md).

A queue is *bounded* if the app declares it with ``x-overflow: reject-publish``. Whoever sends it a delayed task adds a
key to the state store, which sorts the keys by the time at which their tasks are due. Whoever receives the task removes
that key. A task is *overdue* if its key is still there some seconds after that time. It is then either ready in the
queue, or has been refused. So if the queue is empty, its overdue tasks have been refused. Other queues cost nothing.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256

from celeriac._core.model.message import Message
from celeriac.adapters.amqp import delays
from celeriac.adapters.amqp.topology import AmqpTopology
from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.base.state import StateStore

log = logging.getLogger("celeriac.amqp")

_PREFIX = b"o"
"""Of the sorted keys. It is followed by a digest of the broker and the queue, the due time, and a digest of the id."""
_DIGEST_BYTES = 12
_TIME_BYTES = 8
_OVERDUE_S = 3
"""A due task reaches its queue sooner than this, and a worker has recorded its arrival."""
_KEEP_S = 86400
"""How long an overdue task is counted. The limit is needed because no receiver removes the key of a task that has
expired in the queue, or that a worker of Celery has taken.
"""
_COUNT_MAX = 10_000
_PAUSE_S = 60.0
"""How long no send is recorded after a failure, so that an outage of the store does not slow each of them."""
_CHECK_EACH_S = 5.0
_WARN_EACH_S = 300.0
_REFUSED = (
    "queue %s is empty, but %d of its delayed tasks are overdue. RabbitMQ keeps the tasks that a full queue has refused in "
    "%s, and may need minutes for every 32 of them. Raise the queue's limit above the number of tasks that become due at once"
)


class RefusedTasks:
    """The record of the delayed tasks of bounded queues. Empty without a state store that has sorted keys. Thread-safe."""

    def __init__(self, store: StateStore | None, topology: AmqpTopology) -> None:
        self._store = store if store is not None and store.has_sorted else None
        self._topology = topology
        self._resumes_at = 0.0
        """The monotonic time before which `add` records nothing, because the store has failed."""

    def is_recorded(self, queue: str) -> bool:
        """Return whether the delayed tasks of a queue are recorded."""
        entities = self._topology.entities
        if self._store is None or not entities.knows(queue):
            return False
        return str(entities.queue(queue).arguments.get("x-overflow")).startswith("reject-publish")

    def add(self, messages: Sequence[Message]) -> None:
        """Record those of the published `messages` that wait in the delay queues. Never raises."""
        delayed = [
            message
            for message in messages
            if message.eta_at is not None and self.is_recorded(message.queue) and self._topology.would_delay(message)
        ]
        if not delayed or time.monotonic() < self._resumes_at:
            return

        try:
            self._write(add=map(self._key, delayed))
        except STORE_ERRORS as exc:
            self._resumes_at = time.monotonic() + _PAUSE_S
            log.debug("delayed tasks that are sent in the next minute are not counted: %s", exc)

    def remove(self, messages: Sequence[Message]) -> None:
        """Record that delayed messages of recorded queues have arrived. Raises a store error."""
        self._write(delete=map(self._key, messages))

    def count_overdue(self, queue: str) -> int:
        """Return the number of overdue tasks that no consumer has received. Raises a store error."""
        return len(self._overdue(queue))

    def forget_overdue(self, queue: str) -> None:
        """Stop counting the overdue tasks of a queue, because a purge may have deleted them. Raises a store error."""
        if keys := self._overdue(queue):
            self._write(delete=keys)

    def _overdue(self, queue: str) -> Sequence[bytes]:
        """Return the keys of the overdue tasks, and delete those that are too old to count."""
        if self._store is None or not self.is_recorded(queue):
            return []

        prefix = self._prefix(queue)
        now = time.time()
        with self._store.sorted_session() as store:
            keys = store.scan_sorted((prefix, prefix + _time_bytes(now - _OVERDUE_S)), _COUNT_MAX)

        kept_from = prefix + _time_bytes(now - _KEEP_S)
        if old := [key for key in keys if key < kept_from]:
            self._write(delete=old)
        return keys[len(old) :]

    def _write(self, add: Iterable[bytes] = (), delete: Iterable[bytes] = ()) -> None:
        assert self._store is not None
        entries = dict.fromkeys(add, b"")
        deleted = list(delete)
        with self._store.sorted_session() as store:
            store.write_sorted(entries, deleted)

    def _key(self, message: Message) -> bytes:
        assert message.eta_at is not None
        return self._prefix(message.queue) + _time_bytes(message.eta_at) + _digest(message.id)

    def _prefix(self, queue: str) -> bytes:
        assert self._store is not None
        return _PREFIX + _digest(self._store.key("due", self._topology.entities.queue(queue).name))


class RefusalWatch:
    """A consumer's part: it records which delayed tasks have arrived, and warns of an empty queue with overdue tasks.

    It is for one thread, except for `note_arrival`.

    Args:
        refused: The record.
        count_ready: Returns the number of messages in a queue.
    """

    def __init__(self, refused: RefusedTasks, count_ready: Callable[[str], int]) -> None:
        self._refused = refused
        self._count_ready = count_ready
        self._arrivals: list[Message] = []
        self._check_at = 0.0
        self._seen_before: set[str] = set()
        """The queues that the last check found empty with overdue tasks."""
        self._warn_at: dict[str, float] = {}

    def note_arrival(self, message: Message) -> None:
        """Note that a message with a due time has arrived. Callable from any thread, and makes no request."""
        if self._refused.is_recorded(message.queue) and len(self._arrivals) < _COUNT_MAX:
            self._arrivals.append(message)

    def record_arrivals(self) -> None:
        """Write the noted arrivals to the store. After a store error, the next call writes them."""
        if arrivals := self._arrivals[:]:
            self._refused.remove(arrivals)
            del self._arrivals[: len(arrivals)]

    def check(self, queues: Iterable[str]) -> None:
        """Warn of the refused tasks of `queues`, if it is time to look. Raises a store error."""
        now = time.monotonic()
        if now < self._check_at:
            return
        self._check_at = now + _CHECK_EACH_S

        # A warning needs two checks in a row that find the queue empty with overdue tasks. At the first, another worker
        # may have just taken those tasks, and not have recorded their arrival yet.
        counts = {queue: count for queue in queues if (count := self._count_beside_empty(queue))}
        for queue in self._seen_before.intersection(counts):
            if now >= self._warn_at.get(queue, 0.0):
                self._warn_at[queue] = now + _WARN_EACH_S
                extra = {"action": "amqp_due_tasks_refused", "queue": queue}
                log.warning(_REFUSED, queue, counts[queue], delays.due_queue(queue), extra=extra)
        self._seen_before = set(counts)

    def _count_beside_empty(self, queue: str) -> int:
        """Return the number of overdue tasks if the queue has no ready messages, and otherwise 0."""
        overdue_count = self._refused.count_overdue(queue)
        return 0 if not overdue_count or self._count_ready(queue) else overdue_count


def _time_bytes(at: float) -> bytes:
    return max(0, int(at)).to_bytes(_TIME_BYTES, "big")


def _digest(name: str) -> bytes:
    return sha256(name.encode("utf-8", "surrogatepass")).digest()[:_DIGEST_BYTES]
