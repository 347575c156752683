"""When a call that waits for a cluster-wide rate will start, from the calls that wait now.

The call starts at the next token, plus one interval for each call that gets a token before it. Those are the calls ahead
of it in its lane, and the turns that other lanes get meanwhile. With 20 calls ahead and the weight 2, its lane needs 10
whole turns, in which a lane with the weight 3 starts up to 30 calls.

What is known only in part widens the range: a call that is sure to come first counts for both ends, and one that may
counts only for the upper end. A lane is judged by its first call. The range assumes that workers have slots, that no
other limit begins to bind, and that no later call, step or `Limit.acquire` gets ahead.

A call of a task with `fair_by` passes through up to three lanes: its fair lane, a lane for the limits that its whole fair
lane shares, and one for all its keys. Only in the last do all calls have the same buckets.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from math import ceil
from typing import NamedTuple

from celeriac._client.protocols import AppLike
from celeriac._core.limits.buckets import bucket_id, cost_of, is_used_up
from celeriac._core.limits.definitions import NO_KEY, joint_digest
from celeriac._core.limits.lanes import FAIR, is_kept_lane, is_lane_of, limit_lane
from celeriac._core.limits.table import LimitTable, StoredBucket, keys_of_message, known_pauses
from celeriac._core.model.calls.policy import SharedLimit, TaskPolicy, key_label
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import CountLimits, Message, PeekedMessage
from celeriac._core.model.ports import Broker, Lanes
from celeriac._core.monitoring.counts import LANES_MAX
from celeriac._core.rules.durations import duration_in_words
from celeriac.result.places import Place, exact_lane, fair_ending
from celeriac.result.turn_reasons import read_weights

_QUEUES_MAX = 10
_HELD_S = 2.0
"""Workers hold the calls of this much time, which are in no lane."""
_ABOUT_SHARE = 0.2
"""Ends that differ by at most this share of the later one are given as one time."""


class _Rival(NamedTuple):
    """A lane whose calls may need tokens of the rate."""

    first: Message
    due: int
    is_uniform: bool
    """Whether all its calls need one."""
    has_mixed_keys: bool
    """Whether its calls differ in the key of some limit."""
    keeps_weight: bool
    """Whether its turns have its whole weight. Those of a lane for a key besides that of `fair_by` may be shorter."""
    other_buckets: Sequence[tuple[SharedLimit, str]]
    """The further limits of its first call, each with the digest of its key."""


def start_range(
    app: AppLike, broker: Broker, message: Message, rate: StoredBucket, place: Place, accept: Collection[str]
) -> tuple[float, float] | None:
    """Return the least and the most seconds until a rate lets a call start, or None if that cannot be told.

    Args:
        app: The app, whose tasks are imported.
        broker: The open broker, which has lanes.
        message: The call's message, which is ready.
        rate: The only bucket of the call that is used up.
        place: The call's place in its lane.
        accept: The formats in which arguments may be decoded.
    """
    assert broker.lanes is not None
    finder = _RivalFinder(app, broker, rate, accept)
    own = finder.rival_of(message, place.least)
    if own is None or not finder.fixes_key(message):  # nobody knows how many of the calls ahead have its key
        return None

    found = finder.find(message)
    if found is None:
        return None
    rivals, unread_count = found

    sure_lanes = _sure_lanes(app, [own, *rivals])
    sure_rivals = [each for each in rivals if (each.first.queue, each.first.lane) in sure_lanes]
    turns = _Turns(app, broker.lanes, own)
    if (message.queue, message.lane) not in sure_lanes:
        least = 0
    elif place.has_urgent:  # no other lane gets a turn while those calls start, and their number is not known
        least = place.least
    else:
        least = turns.least(place.least, sure_rivals)
    most = turns.most(place.most, rivals) + unread_count

    now = app._celeriac.times.wall()
    steps = [waiter for waiter in rate.record.waiters if waiter.is_step and waiter.until > now]
    most += ceil(cost_of(steps))

    interval_s = rate.limit.interval_s
    next_token_s = max(0.0, rate.record.next_token_at(interval_s) - now)
    # If the next token is near, a worker already holds a call for it.
    held_s = _HELD_S + interval_s if next_token_s <= _HELD_S else _HELD_S
    return next_token_s + least * interval_s, next_token_s + most * interval_s + held_s


def range_in_words(least_s: float, most_s: float) -> str:
    """Return text such as ``about 9 minutes`` or ``2 minutes to 7 hours``."""
    if most_s - least_s <= max(2 * _HELD_S, most_s * _ABOUT_SHARE):
        return f"about {duration_in_words(round((least_s + most_s) / 2))}"
    return f"{duration_in_words(int(least_s))} to {duration_in_words(ceil(most_s))}"


class _RivalFinder:
    """Finds the lanes whose calls may need tokens of one bucket."""

    def __init__(self, app: AppLike, broker: Broker, rate: StoredBucket, accept: Collection[str]) -> None:
        assert broker.lanes is not None
        assert broker.admin is not None
        self._lanes = broker.lanes
        self._admin = broker.admin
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

    def find(self, message: Message) -> tuple[list[_Rival], int] | None:
        """Return the rivals of a call's lane and the number of calls in unread lanes, or None for too many queues."""
        depths = self._admin.depth_up_to((), CountLimits(ready=1, in_lanes=1))
        queues = [depth.queue for depth in depths if depth.ready and not depth.paused]
        if len(queues) > _QUEUES_MAX:
            return None

        names = self._only_lanes(message)
        rivals: list[_Rival] = []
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

    def rival_of(self, first: Message, due: int) -> _Rival | None:
        """Describe the lane of a message, or return None if its calls need no token of the bucket."""
        policy = self._users.get(first.task)
        if policy is None or is_kept_lane(first.lane) or first.task in self._paused_tasks:
            return None

        assert policy.limits is not None
        keys = keys_of_message(first, policy.limits, self._accept) or {}
        buckets = [(limit, keys.get(key_label(limit.by), NO_KEY).digest) for limit in policy.limits.shared]
        others = [(limit, digest) for limit, digest in buckets if bucket_id(limit.name, digest) != self._rate.id]
        has_bucket = len(others) < len(buckets)

        is_lane_of_keys = first.lane.startswith(limit_lane(first.task, joint_digest(keys)))
        is_key_fixed = is_lane_of_keys or self._is_of_fair_key(policy)
        if is_key_fixed and not has_bucket:
            return None

        has_further_keys = not _key_names(policy) <= _fair_names(policy)
        return _Rival(
            first,
            due,
            is_uniform=is_key_fixed and not policy.limits.interval_s and self._has_only_users(first.lane),
            has_mixed_keys=has_further_keys and not is_lane_of_keys,
            keeps_weight=not (has_further_keys and is_lane_of_keys),
            other_buckets=others,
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


def _sure_lanes(app: AppLike, rivals: Sequence[_Rival]) -> set[tuple[str, str]]:
    """Return the queues and names of the lanes that will take a token in each of their turns."""
    wanted = {bucket_id(limit.name, digest): (limit, digest) for each in rivals for limit, digest in each.other_buckets}
    try:
        buckets = LimitTable(app._celeriac.state_store.open("a cluster-wide limit")).observe_buckets([*wanted.values()])
    except CeleriacError:
        return set()
    now = app._celeriac.times.wall()
    closed_ids = {bucket.id for bucket in buckets if is_used_up(bucket.limit, bucket.record, now)}

    def is_open(rival: _Rival) -> bool:
        return not any(bucket_id(limit.name, digest) in closed_ids for limit, digest in rival.other_buckets)

    # If another limit is used up for some key, a lane with mixed keys may have any number of calls with that key.
    return {
        (each.first.queue, each.first.lane)
        for each in rivals
        if each.is_uniform and is_open(each) and not (each.has_mixed_keys and closed_ids)
    }


class _Turns:
    """Counts the calls that start before one call, given its place in its lane and the rivals of that lane.

    The lanes with one `fair_ending` share the turn of their fair lane. The other lanes of the call's own fair lane are
    its *siblings*.
    """

    def __init__(self, app: AppLike, lanes: Lanes, own: _Rival) -> None:
        message = own.first
        self._own = own
        self._message = message
        self._urgency_of = lanes.urgency_of
        self._urgency = lanes.urgency_of(message.priority)
        self._weights = read_weights(app)
        self._ending = fair_ending(message.lane)

    def least(self, place: int, sure_rivals: Sequence[_Rival]) -> int:
        """Return how many calls are sure to start first."""
        peers = [each for each in sure_rivals if self._takes_turns(each) and self._rank_of(each) == 0]
        rounds = place // self._weights.of(self._message.lane)

        dues: Counter[str] = Counter()
        weights: dict[str, int] = {}
        for rival in peers:
            if not self._is_sibling(rival):
                name = fair_ending(rival.first.lane) or rival.first.lane
                weight = self._least_weight(rival)
                dues[name] += rival.due
                weights[name] = min(weight, weights.get(name, weight))
        return place + sum(min(due, rounds * weights[name]) for name, due in dues.items())

    def most(self, place: int, rivals: Sequence[_Rival]) -> int:
        """Return how many calls may start first."""
        rivals = [each for each in rivals if self._rank_of(each) >= 0 or not self._takes_turns(each)]
        siblings = [each for each in rivals if self._is_sibling(each)]
        others = [each for each in rivals if not self._is_sibling(each)]

        # A call in its fair lane has yet to join the end of a sibling.
        is_in_line = not self._message.lane.startswith(FAIR)
        own_count = place + sum(self._share(each, place + 1) if is_in_line else each.due for each in siblings)

        rounds = ceil((own_count + 1) / self._least_weight(self._own))
        return own_count + sum(self._share(each, rounds * self._weights.of(each.first.lane)) for each in others)

    def _least_weight(self, rival: _Rival) -> int:
        return self._weights.of(rival.first.lane) if rival.keeps_weight else 1

    def _share(self, rival: _Rival, turns: int) -> int:
        """Return the most calls that a rival starts while it has this many turns. Only peers keep to their turns."""
        is_peer = self._takes_turns(rival) and self._rank_of(rival) == 0
        return min(rival.due, turns) if is_peer else rival.due

    def _takes_turns(self, rival: _Rival) -> bool:
        """Return whether the same workers claim from a rival as from the call's lane."""
        return rival.first.queue == self._message.queue

    def _rank_of(self, rival: _Rival) -> int:
        """Return a number that is above 0 if a rival's next call is more urgent than the call, and below if less."""
        return self._urgency_of(rival.first.priority) - self._urgency

    def _is_sibling(self, rival: _Rival) -> bool:
        return bool(self._ending) and fair_ending(rival.first.lane) == self._ending
