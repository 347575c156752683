"""Going back to Celery on Redis: returning the tasks that only Celeriac's workers can see to Celery's lists.

Each message moves in one script, and no progress is recorded, so an interrupted run is completed by the next.
Celery's workers may be consuming meanwhile, so a message enters a list only after it has been judged.

A Celery worker sees only the Redis list of a queue. Celeriac keeps delayed, claimed and parked messages elsewhere, and
also those in lanes. To *judge* a message is to decide its fate. It is handed back, or it is deleted because a worker of
Celeriac would discard it, or it stays because of an `Obstacle`.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from typing import Literal

from msgspec import Struct, field

from celeriac._client.control import make_control_channel
from celeriac._core.control.client import send_request
from celeriac._core.control.messages import Request
from celeriac._core.limits.table import LimitTable
from celeriac._core.model.errors import CeleriacError, NotFound
from celeriac._core.model.marks.bundles import paused_lane_of
from celeriac._core.model.marks.cancel_scope import REVOKED_MAX, revocable_ids
from celeriac._core.model.marks.durable import NOTIFY_TASK
from celeriac._core.model.marks.equal_calls import read_stamp
from celeriac._core.model.marks.snoozes import snoozes_in
from celeriac._core.model.message import Message
from celeriac._core.model.ports.backlog import DELETING_QUEUE, Change, ScannedMessage
from celeriac._core.model.ports.transfer import SharedBrokerTransfer
from celeriac._core.model.stores.blobs import BLOB
from celeriac._core.monitoring.worker_registry import LOST_S
from celeriac._core.wire.serialization.encryption import ENCRYPTED
from celeriac._features.durable.journals.messages import DurableMessages, is_durable
from celeriac._features.equal_calls.delivery import ComparedDelivery, has_dependents
from celeriac._features.equal_calls.gate import CallGate
from celeriac._features.equal_calls.unique import SKIPPED_KEY
from celeriac.operations.bulk import PAGE_SIZE
from celeriac.operations.connections import Connections
from celeriac.operations.messages import LISTED_MAX, request_of
from celeriac.operations.tasks.details import TaskOperations
from celeriac.operations.waiting.actions import DeleteMatching, without_lane

Obstacle = Literal[
    "unknown", "durable", "atomic", "coroutine", "encrypted", "offloaded", "ordered", "paused", "parked", "shared"
]
"""Why Celery could not run a task as it was meant."""

_VISIBILITY_TIMEOUT_S = 3600.0
"""Celery's default."""


class WorkersRunning(CeleriacError):
    """Celeriac's workers would take the tasks again."""


class KeptTask(Struct, frozen=True):
    """A task that is handed back only by force."""

    id: str
    task: str
    queue: str
    reason: Obstacle
    is_visible: bool
    """Whether it waits in Celery's list anyway, from which a Celery worker would take it."""


class HandBackPreview(Struct):
    """What a hand-back would do."""

    counts: Counter[str] = field(default_factory=Counter[str])
    """The tasks to hand back, by queue."""
    obsolete: int = 0
    """The messages that are deleted instead.

    They are revoked calls, debounced calls that a later call has superseded, and spent timers.
    """
    long_delays: int = 0
    """How many of the tasks to hand back are due after more than Celery's ``visibility_timeout``."""
    kept: list[KeptTask] = []


class _Fate(Enum):
    HAND_BACK = auto()
    DELETE = auto()
    """The message is obsolete."""
    ALREADY_THERE = auto()
    """The message is in Celery's list."""


class HandBack:
    """The hand-back of some queues, or by default of all. With `force`, it ignores every `Obstacle`.

    Raises:
        NotImplementedError: The broker is not Redis.
        NotFound: The broker does not know one of the queues.
    """

    def __init__(self, connections: Connections, tasks: TaskOperations, queues: Sequence[str], *, force: bool) -> None:
        broker = connections.broker()
        transfer = broker.transfer() if broker.facts.name == "redis" else None
        if not isinstance(transfer, SharedBrokerTransfer):
            raise NotImplementedError(f"tasks can be handed back only on Redis, not on the {broker.facts.name} broker")
        known = set(transfer.queues()) - {DELETING_QUEUE}
        if unknown := set(queues) - known - connections.configured_queues():
            raise NotFound("queue", f"there is no queue named {min(unknown)[:100]!r}")
        self._connections = connections
        self._tasks = tasks
        self._transfer = transfer
        self._queues = sorted(set(queues) or known)
        self._force = force

    def require_no_workers(self) -> None:
        """Raise WorkersRunning if a worker of Celeriac uses the broker."""
        records = self._connections.worker_registry().read()
        names = [record.name for record in records if record.is_alive(time.time() - LOST_S)]
        if names or self._transfer.has_consumers():
            raise WorkersRunning(f"the broker is in use by {', '.join(names) or 'a worker'}")

    def preview(self) -> HandBackPreview:
        """Judge every task, and change nothing."""
        rules = self._read_rules()
        options = self._connections.app.conf["broker_transport_options"]
        timeout_at = time.time() + float(options.get("visibility_timeout") or _VISIBILITY_TIMEOUT_S)

        preview = HandBackPreview()
        for view, fate in self._fates(rules):
            message = view.message
            if fate is _Fate.HAND_BACK:
                preview.counts[message.queue] += 1
                preview.long_delays += (view.due_at or 0) > timeout_at
            elif fate is _Fate.DELETE:
                preview.obsolete += 1
            elif fate is not _Fate.ALREADY_THERE:
                preview.kept.append(KeptTask(message.id, message.task, message.queue, fate, view.is_in_list))
        return preview

    def run(self, on_progress: Callable[[int], object] | None = None) -> int:
        """Delete the obsolete calls, hand the tasks back, and return the number of those.

        Args:
            on_progress: Called after each page with the number of tasks so far.

        Raises:
            WorkersRunning: As `require_no_workers`.
        """
        self.require_no_workers()
        self._announce_revocations()
        # This turns the claims of stopped workers into due messages, which the scans below can see.
        self._transfer.withdraw_claims()
        rules = self._read_rules()
        for queue in self._queues:
            DeleteMatching(self._connections, self._tasks, queue, rules.is_obsolete).run()
        count = 0
        for moved in self._move(rules):
            count += moved
            if on_progress is not None:
                on_progress(count)
        return count

    def _read_rules(self) -> _Rules:
        revoked = {task_id for task_id, _ in self._transfer.cancellations()}
        return _Rules(self._connections, self._queues, revoked, force=self._force)

    def _fates(self, rules: _Rules) -> Iterator[tuple[ScannedMessage, _Fate | Obstacle]]:
        for view in self._transfer.claims():
            if view.message.queue in self._queues:
                yield view, rules.fate_of(view)
        for queue in self._queues:
            for view in self._waiting(queue):
                yield view, rules.fate_of(view)
            for view in self._parked(queue):
                yield view, rules.fate_of_parked(view)

    def _waiting(self, queue: str) -> Iterator[ScannedMessage]:
        cursor = None
        while True:
            page = self._connections.backlog().scan(queue, None, cursor, PAGE_SIZE)
            yield from page.messages
            if (cursor := page.cursor) is None:
                return

    def _parked(self, queue: str) -> list[ScannedMessage]:
        letters = self._connections.admin().dead(queue, LISTED_MAX)
        return [ScannedMessage(letter.message, "ready", attempt=1) for letter in letters if letter.parked]

    def _move(self, rules: _Rules) -> Iterator[int]:
        """Yield the number of tasks that each page has moved."""
        change = Change(rules.rewrite, moves_to_list=True)
        for queue in self._queues:
            parked = [view.message for view in self._parked(queue) if rules.fate_of_parked(view) is _Fate.HAND_BACK]
            if parked:
                self._connections.admin().revive([message.id for message in parked])
                # `without_lane` returns the same object for a message that has no lane. Such a message is revived
                # straight into Celery's list, and is counted here. The others return to their lanes, and are counted
                # when the loop below moves them.
                yield sum(without_lane(message) is message for message in parked)
            cursor = None
            while True:
                page = self._connections.backlog().change(queue, None, cursor, PAGE_SIZE, change)
                yield len(page.messages)
                if (cursor := page.cursor) is None:
                    break

    def _announce_revocations(self) -> None:
        """Tell Celery's running workers the revoked ids, because a later step of a workflow has no message to delete."""
        bus = self._connections.broker().bus
        ids = list(self._connections.admin().list_cancelled(REVOKED_MAX))
        if bus is not None and ids:
            # Celery's workers exchange their revoked ids with ``hello``. Unlike ``revoke``, it does not make them write
            # results.
            request = Request("hello", {"from_node": "hand-back", "revoked": ids})
            send_request(make_control_channel(self._connections.app, bus), request)


class _Rules:
    """What becomes of each message, by the revocations and pauses of one moment."""

    def __init__(self, connections: Connections, queues: Sequence[str], revoked: set[str], *, force: bool) -> None:
        app = connections.app
        lanes = connections.broker().lanes
        assert lanes is not None
        self._connections = connections
        self._revoked = revoked
        self._force = force
        self._tasks = app._celeriac.load_tasks()
        self._state = app._celeriac.state_store.open("paused tasks")
        self._paused_tasks = LimitTable(self._state).paused_tasks()
        self._paused_queues = {depth.queue for depth in connections.admin().depth(queues) if depth.paused}
        self._paused_lanes = {queue: lanes.paused_lanes(queue) for queue in queues}

    def fate_of(self, view: ScannedMessage) -> _Fate | Obstacle:
        if self.is_obsolete(view):
            return _Fate.DELETE
        if not self._force and (obstacle := self._obstacle_of(view)):
            return obstacle
        return _Fate.ALREADY_THERE if view.is_in_list else _Fate.HAND_BACK

    def fate_of_parked(self, view: ScannedMessage) -> _Fate | Obstacle:
        """Return the fate of a parked message, which stays unless the hand-back is forced and it is not obsolete."""
        if self._force and not self.is_obsolete(view):
            return _Fate.HAND_BACK
        return self._obstacle_of(view) or "parked"

    def rewrite(self, view: ScannedMessage) -> Message | Literal["keep"]:
        return without_lane(view.message) if self.fate_of(view) is _Fate.HAND_BACK else "keep"

    def is_obsolete(self, view: ScannedMessage) -> bool:
        """Return whether a worker of Celeriac would discard a message, which one of Celery would run."""
        is_revoked = not self._revoked.isdisjoint(revocable_ids(view.message))
        if not is_durable(view.message):
            return is_revoked or self._is_superseded(view)
        journals = DurableMessages(self._connections.app, [view.message])
        # A revoked durable task that has begun needs this message to run its undos, which only a worker of Celeriac
        # can do. The message is therefore kept, unless the hand-back is forced.
        is_needed_for_undos = bool(journals.carried()) and not self._force
        return journals.is_spent(view.message) or (is_revoked and not is_needed_for_undos)

    def _is_superseded(self, view: ScannedMessage) -> bool:
        """Return whether a worker would revoke a debounced call in favor of a later one."""
        task = self._tasks.get(view.message.task)
        if task is None or task._celeriac.policy.debounce is None or task._celeriac.policy.ends_in_child:
            return False
        call = request_of(view.message, self._connections.message_formats())
        return call is not None and CallGate(ComparedDelivery(task, call)).is_superseded()

    def _obstacle_of(self, view: ScannedMessage) -> Obstacle | None:
        message = view.message
        task = self._tasks.get(message.task)
        if task is None:
            return "unknown"

        policy = task._celeriac.policy
        applies: dict[Obstacle, bool] = {
            "durable": policy.is_durable or is_durable(message) or message.task == NOTIFY_TASK,
            "atomic": policy.is_atomic,
            "coroutine": task._celeriac.runs_on_loop,
            "encrypted": message.content_type == ENCRYPTED,
            "offloaded": message.content_type == BLOB,
            "ordered": message.ordered or (policy.lane is not None and policy.lane.is_ordered),
            "paused": self._is_paused(message),
            "shared": policy.compares_calls and self._awaits_equal_call(view),
        }
        return next(filter(applies.get, applies), None)

    def _awaits_equal_call(self, view: ScannedMessage) -> bool:
        """Return whether a worker has delayed a call that may take the outcome of another.

        Celery would run such a call, although it is meant to share a run.
        """
        call = request_of(view.message, self._connections.message_formats())
        stamp = None if call is None else read_stamp(call.properties)
        # An unreadable or unstamped call shows no sign of waiting, and a retry or a snooze belongs to a call that has run itself.
        if call is None or stamp is None or call.retries or snoozes_in(call.properties):
            return False
        # A debounced call that a worker has seen (`arrived_at`) waits in case an equal call follows and supersedes it.
        # It needs the outcome of that later call only if a callback or a workflow depends on it. Otherwise it is just
        # revoked.
        if stamp.arrived_at is not None and self._tasks[call.task]._celeriac.policy.debounce is not None:
            return has_dependents(call, stamp)
        # A worker marks a unique call as skipped when it makes that call wait for the outcome of an equal one.
        (skipped,) = self._state.get_many([SKIPPED_KEY + call.id])
        return skipped is not None

    def _is_paused(self, message: Message) -> bool:
        return (
            message.queue in self._paused_queues
            or message.task in self._paused_tasks
            or bool(paused_lane_of(message, self._paused_tasks))
            or message.lane in self._paused_lanes[message.queue]
        )
