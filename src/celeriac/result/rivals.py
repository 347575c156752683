"""The waiting calls that need tokens of one rate, for `start_times.py`.

A lane is judged by its first call, because reading all would take too long. A call of a task with `fair_by` passes
through up to three lanes: its fair lane, a lane for the limits that its whole fair lane shares, and one for all its keys.
Only in the last do all calls have the same buckets.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from celeriac._client.protocols import AppLike
from celeriac._core.limits.buckets import bucket_id
from celeriac._core.limits.definitions import NO_KEY, LimitKeys, joint_digest
from celeriac._core.limits.lanes import FAIR, fair_ending, is_kept_lane, is_lane_of, limit_lane
from celeriac._core.limits.table import StoredBucket, keys_of_message, known_pauses
from celeriac._core.model.calls.policy import SharedLimit, TaskLimits, TaskPolicy, key_label
from celeriac._core.model.message import CountLimits, Message, PeekedMessage
from celeriac._core.model.ports import Broker
from celeriac._core.monitoring.counts import LANES_MAX
from celeriac.result.places import CLAIMED_MAX, exact_lane

_QUEUES_MAX = 10


class Rival(NamedTuple):
    """A lane whose calls may need tokens of the rate."""

    first: Message
    due: int
    is_uniform: bool
    """Whether all its calls need one."""
    has_mixed_keys: bool
    """Whether its calls differ in the key of some limit."""
    keeps_weight: bool
    """Whether its turns have its whole weight. Those of a lane for a key besides that of `fair_by` may be shorter."""
    other_buckets: Mapping[str, tuple[SharedLimit, str]]
    """The further limits of its first call, each with the digest of its key, by the ids of their buckets."""


class RivalFinder:
    """Finds the lanes whose calls may need tokens of one bucket."""

    def __init__(self, app: AppLike, broker: Broker, rate: StoredBucket, accept: Collection[str]) -> None:
        assert broker.lanes is not None
        assert broker.admin is not None
        self._lanes = broker.lanes
        self._admin = broker.admin
        self._depths = broker.admin.depth_up_to((), CountLimits(ready=1, in_lanes=1, claimed=1))
        self._rate = rate
        self._accept = accept
        self._key_names = {argument.name for argument in rate.limit.by}

        self._policies = [task._celeriac.policy for task in list(app.tasks.values())]
        self._users = {
            policy.name: policy
            for policy in self._policies
            if policy.limits is not None and any(limit.name == rate.limit.name for limit in policy.limits.shared)
        }
        """The tasks that have the limit, by name."""
        self._paused_tasks = known_pauses(app._celeriac.state_store.open)

    def find(self, message: Message) -> tuple[list[Rival], int] | None:
        """Return the rivals of a call's lane and the number of calls in unread lanes, or None for too many queues."""
        queues = [depth.queue for depth in self._depths if depth.ready and not depth.paused]
        if len(queues) > _QUEUES_MAX:
            return None

        names = self._only_lanes(message)
        rivals: list[Rival] = []
        unread_count = 0
        for queue in queues:
            firsts: list[tuple[PeekedMessage | None, int]]
            if names is None:
                total, counted = self._lanes.count_lanes(queue, LANES_MAX)
                unread_count += total - sum(lane.due for lane in counted)
                firsts = [(lane.first, lane.due) for lane in counted]
            else:
                named = filter(None, (self._lanes.lane(queue, name) for name in names))
                firsts = [(lane.first, exact_lane(self._lanes, queue, lane).waiting) for lane in named]

            left_out = {*self._lanes.paused_lanes(queue), message.lane if queue == message.queue else ""}
            waiting = [(first.message, due) for first, due in firsts if first and first.message.lane not in left_out]
            rivals += filter(None, (self.rival_of(first, due) for first, due in waiting))
        return rivals, unread_count

    def claimed(self) -> list[Message]:
        """Return the claimed calls that have the bucket. They are in no lane now, and may not have started."""
        queues = [depth.queue for depth in self._depths if depth.claimed][:_QUEUES_MAX]
        views = (view for queue in queues for view in self._admin.peek(queue, CLAIMED_MAX, "claimed"))
        return [view.message for view in views if self._has_bucket(view.message)]

    def _has_bucket(self, message: Message) -> bool:
        policy = self._users.get(message.task)
        if policy is None or policy.limits is None:
            return False
        return self._rate.id in _buckets_of(policy.limits, keys_of_message(message, policy.limits, self._accept) or {})

    def rival_of(self, first: Message, due: int) -> Rival | None:
        """Describe the lane of a message, or return None if its calls need no token of the bucket."""
        policy = self._users.get(first.task)
        if policy is None or is_kept_lane(first.lane) or first.task in self._paused_tasks:
            return None

        assert policy.limits is not None
        keys = keys_of_message(first, policy.limits, self._accept) or {}
        buckets = _buckets_of(policy.limits, keys)
        has_bucket = self._rate.id in buckets
        buckets.pop(self._rate.id, None)

        is_lane_of_keys = first.lane.startswith(limit_lane(first.task, joint_digest(keys)))
        is_key_fixed = is_lane_of_keys or self._is_of_fair_key(policy)
        if is_key_fixed and not has_bucket:
            return None

        has_further_keys = not _key_names(policy) <= _fair_names(policy)
        return Rival(
            first,
            due,
            is_uniform=is_key_fixed and not policy.limits.interval_s and self._has_only_users(first.lane),
            has_mixed_keys=has_further_keys and not is_lane_of_keys,
            keeps_weight=not (has_further_keys and is_lane_of_keys),
            other_buckets=buckets,
        )

    def fixes_key(self, message: Message) -> bool:
        """Return whether all calls of a message's task in its lane have the same key under the limit."""
        policy = self._users[message.task]
        return self._is_of_fair_key(policy) or message.lane.startswith(self._lane_of_keys(message, policy))

    def _is_of_fair_key(self, policy: TaskPolicy) -> bool:
        return self._key_names <= _fair_names(policy)

    def _lane_of_keys(self, message: Message, policy: TaskPolicy) -> str:
        """Return the lane of a task's limits for the keys that a message has under the limits of its own task."""
        limits = self._users[message.task].limits
        assert limits is not None
        return limit_lane(policy.name, joint_digest(keys_of_message(message, limits, self._accept) or {}))

    def _has_only_users(self, lane: str) -> bool:
        """Return whether all tasks that wait in a lane have the limit. Several tasks share a fair lane."""
        if not lane.startswith(FAIR):
            return True
        tasks = (policy.name for policy in self._policies if policy.lane is not None and is_lane_of(policy.lane, lane))
        return all(name in self._users for name in tasks)

    def _only_lanes(self, message: Message) -> Collection[str] | None:
        """Return the names of the limits' lanes in which the bucket's calls can wait, or None if any lane may have some.

        They are known if the limit's key is the only key of all its tasks, as with a rate for each tenant. The other
        tenants' lanes then need not be read, however many there are.
        """
        fair_names = _fair_names(self._users[message.task])
        if not self._key_names or (fair_names and fair_names != self._key_names):
            return None
        for policy in self._users.values():
            if _key_names(policy) != self._key_names or _fair_names(policy) != fair_names:
                return None

        ending = fair_ending(message.lane)
        return {self._lane_of_keys(message, policy) + ending for policy in self._users.values()}


def _fair_names(policy: TaskPolicy) -> set[str]:
    return set() if policy.lane is None else set(policy.lane.names)


def _key_names(policy: TaskPolicy) -> set[str]:
    """Return the parameters by which the limits of a task apply."""
    groups = () if policy.limits is None else policy.limits.key_groups
    return {argument.name for group in groups for argument in group}


def _buckets_of(limits: TaskLimits, keys: LimitKeys) -> dict[str, tuple[SharedLimit, str]]:
    """Return the limits of a call with these keys, each with the digest of its key, by the ids of their buckets."""
    digests = [(limit, keys.get(key_label(limit.by), NO_KEY).digest) for limit in limits.shared]
    return {bucket_id(limit.name, digest): (limit, digest) for limit, digest in digests}
