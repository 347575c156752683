"""Diagnosis of why a task has no result yet, for the message of a TimeoutError.

The broker is queried only when the message is first read, so a loop that catches the error pays nothing. The lookup
runs in a thread with its own connection, which bounds the wait for it whatever the broker does.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import closing, suppress
from datetime import datetime, timezone
from weakref import WeakKeyDictionary

from celeriac.client.protocols import AppLike
from celeriac.model.message import Depth, Waiting, WaitingState
from celeriac.model.ports import Broker, BrokerAdmin, Bus, CountsConsumers
from celeriac.model.urls import mask_url

WAIT_S = 1.0
"""Longest time that reading the message of an error waits for the lookup."""
REPLY_TIMEOUT_S = 0.5
"""How long to wait for workers to report which queues they consume."""
LOOKUPS_BURST = 10
LOOKUP_INTERVAL_S = 10.0
"""After a burst, an app makes one lookup in this time, so that logging every timeout does not load the broker."""
_MESSAGES_MAX = 200
"""Messages read per queue and state."""
_QUEUES_MAX = 10
"""Queues searched for a task whose queue is not known."""


class _RateLimit:
    """A token bucket for the lookups of one app. It has no lock: a race costs one lookup more."""

    def __init__(self) -> None:
        self._tokens = float(LOOKUPS_BURST)
        self._counted_at = time.monotonic()
        self._last: threading.Thread | None = None

    def start(self, lookup: Callable[[], None]) -> threading.Thread | None:
        """Run `lookup` in a thread, unless the limit is reached or the previous one is still running."""
        now = time.monotonic()
        self._tokens = min(LOOKUPS_BURST, self._tokens + (now - self._counted_at) / LOOKUP_INTERVAL_S)
        self._counted_at = now
        if self._tokens < 1 or (self._last is not None and self._last.is_alive()):
            return None
        self._tokens -= 1
        self._last = thread = threading.Thread(target=lookup, name="celeriac-diagnosis", daemon=True)
        thread.start()
        return thread


_limits: WeakKeyDictionary[AppLike, _RateLimit] = WeakKeyDictionary()


class Diagnosis:
    """A callable that returns why tasks have no result, or an empty string if that is not known. It never raises.

    Args:
        app: The app whose broker is asked.
        ids: The tasks that were waited for. The first one found in the broker is described.
        before: Tasks that have to finish before those are sent.
        destination: The queue and the ETA of a single task, if they are known.
    """

    def __init__(
        self,
        app: AppLike,
        ids: Collection[str],
        before: Collection[str] = (),
        destination: tuple[str | None, float | None] = (None, None),
    ) -> None:
        self._app = app
        self._ids = ids
        self._before = before
        self._destination = destination
        self._thread: threading.Thread | None = None
        self._reason = ""

    def __call__(self, wait_s: float | None = None) -> str:
        """Return the reason. Only the call that starts the lookup waits for it, for `wait_s` or `WAIT_S` at most."""
        if self._thread is None:
            with suppress(RuntimeError):  # no thread can be started, as at interpreter shutdown
                self._thread = _limits.setdefault(self._app, _RateLimit()).start(self._look_up)
                if self._thread is not None:
                    self._thread.join(WAIT_S if wait_s is None else wait_s)
        return self._reason

    def _look_up(self) -> None:
        try:
            with closing(self._app.make_broker()) as broker:
                if isinstance(broker, BrokerAdmin):
                    broker.open()
                    self._reason = self._explain(broker, broker)
        except Exception as exc:  # noqa: BLE001 - nothing may replace the TimeoutError
            self._reason = self._reason or f"the broker could not be asked why ({type(exc).__name__}: {exc})"

    def _explain(self, broker: Broker, admin: BrokerAdmin) -> str:
        queue, eta_at = self._destination
        wanted = {*self._ids, *self._before}
        depths = admin.depth([queue] if queue else ())
        used = [depth for depth in depths if depth.ready or depth.delayed or depth.claimed or depth.parked]
        for depth in used[:_QUEUES_MAX]:
            for entry in admin.dead(depth.queue, _MESSAGES_MAX) if depth.parked else ():
                if entry.parked and entry.message.id in wanted:
                    return (
                        f"{self._subject(entry.message.id)} is parked in queue {depth.queue!r}: the worker that received "
                        f"it has no task named {entry.message.task!r}"
                    )
            # On RabbitMQ, looking at a message would mark it as redelivered.
            found = _find(admin, depth, wanted) if broker.facts.sees_inside else None
            if found is not None:
                return self._describe(broker, depth, found)
        if eta_at is not None and eta_at > time.time():
            return f"it is not due until {_format_timestamp(eta_at)}"
        unsearched = [depth for depth in depths if not broker.facts.sees_inside or depth.ready > _MESSAGES_MAX]
        if queue:
            return self._describe_queue(broker, depths[0], may_hold_it=bool(unsearched))
        # The task may be in any queue that could not be searched.
        return self._obstacle(broker, [depth for depth in unsearched if depth.ready])

    def _subject(self, task_id: str) -> str:
        if task_id not in self._ids:
            return f"task {task_id}, which has to finish first,"
        return "it" if len(self._ids) == 1 else f"task {task_id}"

    def _describe(self, broker: Broker, depth: Depth, found: Waiting) -> str:
        subject = self._subject(found.message.id)
        if found.state == "delayed" and found.due_at is not None:
            return f"{subject} is not due until {_format_timestamp(found.due_at)}"
        if found.state == "claimed":
            if self._unconsumed(broker, [depth.queue]):
                return f"{subject} was taken by a worker, but no worker consumes queue {depth.queue!r} now"
            return f"{subject} is running, or reserved by a worker"
        obstacle = self._obstacle(broker, [depth])
        return f"{subject} is waiting in queue {depth.queue!r} ({depth.ready} ready){obstacle and ', and '}{obstacle}"

    def _describe_queue(self, broker: Broker, depth: Depth, *, may_hold_it: bool) -> str:
        """Describe the queue that a task was sent to, when its message was not found there."""
        obstacle = self._obstacle(broker, [depth]) if may_hold_it else ""
        return obstacle or f"it was sent to queue {depth.queue!r}, which has {depth.ready} ready messages"

    def _obstacle(self, broker: Broker, depths: Sequence[Depth]) -> str:
        """Return the reason why one of these queues is not being consumed, or an empty string."""
        for depth in depths:
            if depth.paused:
                return f"queue {depth.queue!r} is paused"
        for queue in self._unconsumed(broker, (depth.queue for depth in depths[:_QUEUES_MAX])):
            return f"no worker consumes queue {queue!r} in {mask_url(broker.facts.store_id)}"
        return ""

    def _unconsumed(self, broker: Broker, queues: Iterable[str]) -> list[str]:
        """Return the queues that no worker consumes; none if that cannot be known."""
        from celeriac.client.control import make_control_channel
        from celeriac.control.client import request_replies  # few programs use remote control
        from celeriac.control.messages import Request

        # No consumer proves nothing: a worker without a free slot may have cancelled its consumer.
        unsure = [queue for queue in queues if not (isinstance(broker, CountsConsumers) and broker.consumers(queue))]
        if not unsure or not isinstance(broker, Bus) or not self._app.conf["worker_enable_remote_control"]:
            return []
        answers = request_replies(make_control_channel(self._app, broker), Request("active_queues"), REPLY_TIMEOUT_S)
        lists = [reply.answer for reply in answers.replies if isinstance(reply.answer, list)]
        if len(lists) < (answers.listeners or 0):
            return []
        consumed = {record.get("name") for records in lists for record in records}
        return [queue for queue in unsure if queue not in consumed]


def _find(admin: BrokerAdmin, depth: Depth, ids: Collection[str]) -> Waiting | None:
    # In the order in which a message passes through them, so that one that moves on meanwhile is still found.
    states: tuple[WaitingState, ...] = ("delayed", "ready", "claimed")
    views = (view for state in states for view in admin.peek(depth.queue, _MESSAGES_MAX, state))
    return next((view for view in views if view.message.id in ids), None)


def _format_timestamp(at: float) -> str:
    return datetime.fromtimestamp(at, timezone.utc).isoformat(timespec="seconds")
