"""The state that a node keeps for each limited task, or for each key of a task with `limit_by`."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from celeriac.core.lanes import limit_lane
from celeriac.model.message import Message
from celeriac.model.policy import LaneRule, TaskLimits


class Deferral(NamedTuple):
    """A message that this node has returned to the broker until its turn."""

    ticket: int
    due_at: float


class Reopening(NamedTuple):
    """The time at which a skipped limiter without held jobs may have room."""

    at: float
    limiter: str


class Limiter:
    """The pace and the waiting line of the jobs that share one limit. Times are monotonic."""

    __slots__ = (
        "ask_at",
        "asked",
        "deferred",
        "front",
        "is_contended",
        "is_skipped",
        "keeps_slots_until",
        "lane",
        "lanes",
        "limits",
        "name",
        "observed_s",
        "refused_since",
        "reopen_at",
        "started_at",
        "task",
        "tickets",
    )

    def __init__(self, task: str, key: str, limits: TaskLimits) -> None:
        self.name = f"{task}:{key}"
        """The task name and the key. It is the same on every node."""
        self.task = task
        self.limits = limits
        self.started_at = -inf
        """When the last job started."""
        self.tickets = 0
        """The number of tickets issued. Jobs start in ticket order."""
        self.front = 0
        """The ticket that is expected to start next."""
        self.deferred: dict[str, Deferral] = {}
        """The messages that this node has returned to the broker, by task id."""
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
        self.lane = limit_lane(task, key)
        self.lanes: set[str] = set()
        """The lanes in which this node has left messages that it could not hold, until they prove to be empty."""
        self.is_skipped = False
        """Whether `lanes` are left out of this node's claims."""
        self.reopen_at = inf
        """The time of this limiter's next entry in `LimitState.reopenings`."""

    def take_ticket(self) -> int:
        """Return the next ticket."""
        self.tickets += 1
        return self.tickets - 1

    @property
    def closed_until(self) -> float:
        """The earliest time at which a job can start or its permit can be requested."""
        return max(self.next_at, self.ask_at)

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
    """The limiters, permits and skipped lanes of one node."""

    __slots__ = (
        "changed",
        "claim_max",
        "defers_cheaply",
        "has_lanes",
        "has_new_skips",
        "is_active",
        "key_of",
        "lane_of",
        "limiters",
        "passed",
        "permits",
        "refilling",
        "reopenings",
        "skipped",
        "sweep_at",
        "wake_at",
    )

    def __init__(self, claim_max: int) -> None:
        self.limiters: dict[str, Limiter] = {}
        self.key_of: Callable[[Message, TaskLimits], str] = lambda _message, _limits: ""
        """Returns the key of a message under `limit_by`. The node sets it, because the engine decodes nothing."""
        self.lane_of: Callable[[Message, LaneRule], str] = lambda message, _rule: message.lane
        """Returns the lane of a message under `ordered_by`. The node sets it, too."""
        self.permits: dict[int, Limiter] = {}
        """The jobs that hold a permit of a concurrency limit, by sequence number."""
        self.defers_cheaply = True
        """False if the broker must publish a copy to delay a message. Deferred messages then return less often."""
        self.is_active = False
        """Whether the last step left limited jobs, permits or skipped lanes."""
        self.wake_at = inf
        """When the next limited job is due."""
        self.sweep_at = -inf
        self.has_lanes = False
        """Whether the broker has `lanes`. The following attributes are used only if it has."""
        self.skipped: set[str] = set()
        self.has_new_skips = False
        """Whether `skipped` has changed in this step."""
        self.refilling: set[Limiter] = set()
        """The limiters that have `Limiter.lanes` and room for more jobs."""
        self.passed = 0
        """The number of messages from other lanes since a limiter last began to refill."""
        self.claim_max = claim_max
        """The largest claim that is unlikely to bring more limited jobs than can be held."""
        self.changed: set[Limiter] = set()
        """The limiters whose held jobs may have changed since their lanes were last skipped or reopened."""
        self.reopenings: list[Reopening] = []
        """A heap, with the earliest reopening first."""
