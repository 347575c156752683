"""The state that a node keeps for each limited task, or for each key of a task with `limit_by`."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from celeriac.model.message import Message
from celeriac.model.policy import TaskLimits


class Limiter:
    """The pace and the waiting line of the jobs that share one limit. Times are monotonic."""

    __slots__ = (
        "ask_at",
        "asked",
        "deferred",
        "front",
        "is_contended",
        "keeps_slots_until",
        "limits",
        "name",
        "observed_s",
        "refused_since",
        "started_at",
        "task",
        "tickets",
    )

    def __init__(self, name: str, task: str, limits: TaskLimits) -> None:
        self.name = name
        """The task name and the key. It is the same on every node."""
        self.task = task
        self.limits = limits
        self.started_at = -inf
        """When the last job started."""
        self.tickets = 0
        """The number of tickets issued. Jobs start in ticket order."""
        self.front = 0
        """The ticket that is expected to start next."""
        self.deferred: dict[str, tuple[int, float]] = {}
        """By task id, the ticket and the due time of the messages that this node returned to the broker."""
        self.observed_s = 0.0
        """The moving average of how long the first job in line has waited for a permit and a slot."""
        self.asked = 0
        """The number of permits in the outstanding request, or 0."""
        self.ask_at = -inf
        """The earliest time for the next request for permits."""
        self.refused_since = inf
        """Since when the state store has granted no permit."""
        self.is_contended = False
        """Whether the last request had to wait. The node then asks without keeping a slot free for the answer."""
        self.keeps_slots_until = -inf
        """Until when slots are kept free for the outstanding request."""

    @property
    def next_at(self) -> float:
        """The earliest start that the rate limit of this worker allows."""
        return -inf if self.limits.is_global else self.started_at + self.limits.interval_s

    def pace_s(self, t: float) -> float:
        """Return the expected time between two starts on this node."""
        limits = self.limits
        if not limits.needs_store:
            return limits.interval_s
        return max(limits.interval_s, self.observed_s, (t - self.refused_since) / max(1, limits.concurrency_max))


class LimitState:
    """The limiters and permits of one node."""

    __slots__ = ("defers_cheaply", "is_active", "key_of", "limiters", "permits", "sweep_at", "wake_at")

    def __init__(self) -> None:
        self.limiters: dict[str, Limiter] = {}
        self.key_of: Callable[[Message, TaskLimits], str] = lambda _message, _limits: ""
        """Returns the key of a message under `limit_by`. The node sets it, because the engine decodes nothing."""
        self.permits: dict[int, Limiter] = {}
        """The jobs that hold a permit of a concurrency limit, by sequence number."""
        self.defers_cheaply = True
        """False if the broker must publish a copy to delay a message. Deferred messages then return less often."""
        self.is_active = False
        """Whether the last step left limited jobs or permits."""
        self.wake_at = inf
        """When the next limited job is due."""
        self.sweep_at = -inf
